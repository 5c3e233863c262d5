"""Check that the files of a sweep are complete, well-formed and self-contained."""

import csv
import io
import json
import re
import shutil
import subprocess
from xml.etree import ElementTree

import pytest

from geartrain.common.errors import TaskError
from geartrain.planning.sweep.axis import parse_sweep_axis
from geartrain.planning.sweep.result import Sweep
from geartrain.planning.sweep.runner import run_sweep
from tests.reports.html_helpers import ParsedHtml
from tests.simulator.prediction.toy_setup import cluster, make_job

STRATEGIES = ("ddp", "local_sgd:period=4", "single")  # the last one fails at every point
BROWSER = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
SVG = "{http://www.w3.org/2000/svg}"


def save_sweep(folder, *vary, names=STRATEGIES):
    grid = run_sweep(
        [make_job(name, cluster=cluster(latency=1e-4)) for name in names], [parse_sweep_axis(text) for text in vary]
    )
    Sweep(grid, "small", "on a machine").save(folder)
    return grid


@pytest.fixture(scope="module")
def one_axis(tmp_path_factory):
    folder = tmp_path_factory.mktemp("one_axis")
    return save_sweep(folder, "links.bandwidth=10Mbit/s..100Gbit/s:9"), folder


@pytest.fixture(scope="module")
def two_axes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("two_axes")
    return save_sweep(folder, "links.bandwidth=10Mbit/s..100Gbit/s:5", "ranks=2..16"), folder


def test_save_writes_the_expected_files(one_axis, two_axes):
    names = {"index.html", "curves.svg", "sweep.json", "sweep.csv"}
    assert {path.name for path in one_axis[1].glob("[!.]*")} == names
    assert {path.name for path in two_axes[1].glob("[!.]*")} == names | {"map.svg"}


@pytest.mark.parametrize("which", ["one_axis", "two_axes"])
def test_page_is_well_formed_and_self_contained(which, request):
    grid, folder = request.getfixturevalue(which)
    text = (folder / "index.html").read_text()
    page = ParsedHtml(text)
    assert page.stack == []
    assert not re.findall(r"(?:src|href)=|https?://(?!www\.w3\.org)|@import", text)
    assert sum(tag == "tr" for tag, _ in page.tags) == 1 + len(grid.points)
    assert ("Fastest strategy" in text) == (which == "two_axes")


def test_map_has_a_colored_and_lettered_cell_per_point(two_axes):
    grid, folder = two_axes
    root = ElementTree.parse(folder / "map.svg").getroot()
    cells, labels = (group for group in root.iter(f"{SVG}g") if "role-mark" in group.get("class", ""))
    assert len({cell.get("aria-label") for cell in cells}) == len(labels) == len(grid.points)
    letters = ["".join(label.itertext()) for label in labels]
    assert set(letters) <= {"A", "B", "1"}
    assert len({cell.get("fill") for cell in cells}) == len(set(letters)) > 1


def test_curves_file_has_both_charts_and_a_legend(one_axis):
    root = ElementTree.parse(one_axis[1] / "curves.svg").getroot()
    assert root.tag == f"{SVG}svg"
    assert {"Samples per second", "Exposed communication", "one node"} <= set(root.itertext())


def test_json_and_csv_agree(two_axes):
    grid, folder = two_axes
    exported = json.loads((folder / "sweep.json").read_text())
    assert exported["format"] == 1 and exported["strategies"] == [str(make_job(name).strategies) for name in STRATEGIES]
    assert [axis["key"] for axis in exported["axes"]] == ["links.bandwidth", "ranks"]
    rows = list(csv.DictReader(io.StringIO((folder / "sweep.csv").read_text())))
    assert len(rows) == len(grid.points) * len(STRATEGIES)
    first, failed = exported["points"][0], rows[2]
    step_time = grid.points[0].predictions[0].step_time
    assert float(rows[0]["step_time"]) == first["predictions"][0]["step_time"] == step_time
    assert first["predictions"][2] is None
    assert "trains in one process" in first["errors"][2] == failed["error"]
    assert {crossover["key"] for crossover in exported["crossings"]} <= {"links.bandwidth"}


def test_unwritable_folder_raises(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(TaskError, match="cannot write"):
        save_sweep(tmp_path / "file", "ranks=2,4")


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.skipif(BROWSER is None, reason="chromium is not installed")
@pytest.mark.parametrize("width", [1280, 500])
def test_page_does_not_overflow_in_a_browser(two_axes, tmp_path, width):
    look = "document.title = document.documentElement.scrollWidth - document.documentElement.clientWidth"
    probe = f"<script>addEventListener('load', () => {{ {look} }})</script>"
    page = tmp_path / "page.html"
    # The security policy would block the probe.
    text = re.sub("<meta http-equiv=.Content-Security-Policy[^>]*>", "", (two_axes[1] / "index.html").read_text())
    page.write_text(text.replace("</body>", probe + "</body>"))
    flags = ["--headless", "--no-sandbox", "--disable-gpu", "--enable-logging=stderr", f"--window-size={width},900"]
    flags += ["--disable-quic", "--no-first-run", "--disable-background-networking"]
    flags += ["--disable-component-update", "--disable-sync"]
    process = subprocess.run(
        [BROWSER, *flags, f"--user-data-dir={tmp_path / 'home'}", "--dump-dom", page.as_uri()],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert "<title>0</title>" in process.stdout, process.stderr
    assert "CONSOLE" not in process.stderr
