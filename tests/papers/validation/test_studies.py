"""Each studied paper has a documentation page with its command and well-formed images."""

import re
from pathlib import Path
from xml.etree import ElementTree

import pytest

from geartrain.papers.validation.published_results import load_published_results

ROOT = Path(__file__).parents[3]
STUDIES = ROOT / "docs" / "explanation" / "studies"
PAPERS = ("hw-scaling", "large-scale-archs", "leading-edge", "universal-perf")
PICTURES = ROOT / "docs" / "images" / "studies"


def pictures(page):
    text = (STUDIES / f"{page}.md").read_text(encoding="utf-8")
    return {(STUDIES / target).resolve() for target in re.findall(r"!\[[^\]]+\]\(([^)]+)\)", text)}


@pytest.mark.parametrize("paper", PAPERS)
def test_every_paper_has_a_page_and_its_command(paper):
    assert load_published_results(ROOT / "geartrain" / "papers" / "studies" / f"{paper}.toml").paper == paper
    text = (STUDIES / f"{paper}.md").read_text(encoding="utf-8")
    assert f"geartrain reproduce --only {paper} --details\n" in text
    names = re.findall(r"`(geartrain\.[\w.]+)`", text)
    assert names and all((ROOT / "/".join(name.split(".")[:4])).with_suffix(".py").exists() for name in names), names
    assert pictures(paper)


def test_images_are_all_referenced_and_well_formed():
    shown = set().union(*map(pictures, PAPERS))
    assert shown == set(PICTURES.glob("*.svg"))
    for path in shown:
        root = ElementTree.parse(path).getroot()
        _, _, width, height = map(float, root.attrib["viewBox"].split())
        # Altair positions labels by transforms and sizes the image to fit them.
        for label in root.iterfind(".//{http://www.w3.org/2000/svg}text[@x]"):
            assert 0 <= float(label.attrib["x"]) <= width and 0 <= float(label.attrib["y"]) <= height, label.text


def test_index_counts_match_study_files():
    text = (STUDIES / "index.md").read_text(encoding="utf-8")
    for paper in PAPERS:
        count, held, missed = map(
            int, re.search(rf"\({paper}\.md\) \|[^|]*\| (\d+) \| (\d+) \| (\d+) \|", text).groups()
        )
        assert (
            count
            == held + missed
            == len(load_published_results(ROOT / "geartrain" / "papers" / "studies" / f"{paper}.toml").figure)
        )
