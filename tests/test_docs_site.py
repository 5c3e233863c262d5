"""Builds the documentation site, and checks its layout in a headless browser."""

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.reports.test_browser import BROWSER, FLAGS
from tests.tiers import slow

pytestmark = [
    pytest.mark.multi,
    pytest.mark.xdist_group("docs-site"),
    pytest.mark.skipif(importlib.util.find_spec("mkdocs") is None, reason="mkdocs is not installed"),
]

# The front page, a guide, and a page with wide tables.
MAIN_PAGES = ("index", "train/own-loop", "reference/leaderboard")
OTHER_PAGES = (
    "job/predict",
    "explanation/architecture",
    "reference/api",
    "reference/papers",
    "reference/papers/gear-training",
)
# Frames set the width, because a browser window cannot be as narrow as a phone.
OVERFLOW_PROBE = """<script>
onload = () => document.querySelectorAll("iframe").forEach(frame => {
  const page = frame.contentDocument;
  if (page.querySelector("article h1")) frame.dataset.overflow = page.documentElement.scrollWidth - frame.width;
});
</script>"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(folder)]
    environment = {**os.environ, "NO_MKDOCS_2_WARNING": "1"}
    build = subprocess.run(command, cwd=Path(__file__).parents[1], env=environment, capture_output=True, text=True)
    assert build.returncode == 0, build.stdout + build.stderr
    return folder


@pytest.mark.extended
def test_site_builds_without_warnings(site):
    assert (site / "index.html").is_file()


@pytest.mark.extended
@pytest.mark.skipif(BROWSER is None, reason="chromium is not installed")
@pytest.mark.parametrize("pages", [MAIN_PAGES, slow(OTHER_PAGES)], ids=["main", "other"])
def test_pages_fit_phone_and_desktop_widths(pages, site, tmp_path):
    frames = [f'<iframe src="{page}.html" width="{width}"></iframe>' for page in pages for width in (375, 1280)]
    probe = site / "probe.html"
    probe.write_text(OVERFLOW_PROBE + "".join(frames))
    flags = [*FLAGS, "--allow-file-access-from-files", f"--user-data-dir={tmp_path}", "--dump-dom"]
    dom = subprocess.run([BROWSER, *flags, probe.as_uri()], capture_output=True, text=True, timeout=120).stdout
    assert re.findall(r'data-overflow="(.*?)"', dom) == ["0"] * len(frames), dom
