"""Check the report's layout, tooltips, zoom and printing in a headless browser.

A probe script is appended to the page and posts its observations to a parent page. The parent sets the width with an
iframe, because a browser window cannot be as narrow as a phone.
"""

import json
import re
import shutil
import subprocess
from base64 import b64encode
from hashlib import sha256
from html import unescape

import pytest

import geartrain as gt
from geartrain.reports.page import write_report
from tests.reports.run_folders import make_record, write_grid, write_run
from tests.tiers import slow

BROWSER = next(
    filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable"))), None
)
pytestmark = [
    pytest.mark.multi,
    pytest.mark.extended,
    pytest.mark.skipif(BROWSER is None, reason="chromium is not installed"),
]

FLAGS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--hide-scrollbars",
    "--enable-logging=stderr",
    "--virtual-time-budget=2000",
)

PROBE = """<script>
addEventListener("load", () => setTimeout(() => {
  const tip = document.getElementById("tooltip"), seen = {};
  const point = (node, x, y) => {
    const box = node.getBoundingClientRect();
    const where = { clientX: box.left + x * box.width, clientY: box.top + y, bubbles: true };
    node.dispatchEvent(new PointerEvent("pointermove", where));
    return getComputedStyle(tip).display === "block" ? tip.textContent : "";
  };
  const timeline = document.querySelector(".timeline"), unit = () => timeline.viewBox.baseVal.width;
  seen.width = document.documentElement.scrollWidth - innerWidth;
  // The run with 64 ranks is shown first: three steps of 7 ms, of which 0 to 4 is compute and 5 to 7 in flight.
  const at = (moment) => (70 + moment / 21 * (unit() - 78)) / unit();
  seen.compute = point(timeline, at(2), 26);
  seen.exposed = point(timeline, at(6), 26);
  seen.wire = point(timeline, at(6), 30.5);
  const plot = document.querySelector(".mark-line").closest("svg");
  const mark = plot.querySelector(".mark-symbol.role-mark > path").getBoundingClientRect();
  const left = plot.getBoundingClientRect();
  seen.plot = point(plot, (mark.left + 4 - left.left) / left.width, mark.top + 4 - left.top);
  seen.bar = point(document.querySelector(".mark-rect > [aria-label]"), 0.5, 2);
  const path = timeline.querySelector("path.kind-compute").getAttribute("d");
  document.querySelector(".zoom button").click();
  seen.zoomed = timeline.querySelector("path.kind-compute").getAttribute("d") !== path;
  document.querySelector(".zoom button:last-child").click();
  seen.restored = timeline.querySelector("path.kind-compute").getAttribute("d") === path;
  seen.fits = Math.abs(unit() - timeline.getBoundingClientRect().width) < 2;
  dispatchEvent(new Event("beforeprint"));
  seen.opened = !document.querySelector("details:not([open])");
  dispatchEvent(new Event("afterprint"));
  seen.folded = document.querySelectorAll("details:not([open])").length > 0;
  seen.inside = tip.getBoundingClientRect().right <= innerWidth;
  parent.postMessage(JSON.stringify(seen), "*");
}, 300));
</script>"""


LAYOUT_PROBE = """<script>
addEventListener("load", () => setTimeout(() => {
  const all = (selector) => [...document.querySelectorAll(selector)];
  all("details").forEach((node) => { node.open = true; });
  parent.postMessage(JSON.stringify({
    overflow: document.documentElement.scrollWidth - innerWidth,
    chartWidths: all("figure > svg").map((node) => node.getBoundingClientRect().width),
    timelineDrawn: all(".timeline path.kind-compute").length > 0,
    linkedHeadings: all("nav a").map((link) => document.querySelector(link.hash + " h1").textContent),
  }), "*");
}, 300));
</script>"""


FRAME = """<!doctype html><body><iframe src="page.html" style="width: {width}px; height: 1300px; border: 0"></iframe>
<script>addEventListener("message", (event) => {{ document.body.dataset.seen = event.data; }});</script></body>"""


def run_browser(page, tmp_path, *flags):
    command = [BROWSER, *FLAGS, f"--user-data-dir={tmp_path / 'profile'}", *flags, f"file://{page}"]
    process = subprocess.run(command, capture_output=True, text=True, timeout=90)
    console_errors = [line for line in process.stderr.splitlines() if "CONSOLE" in line]
    return process.stdout, console_errors


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    root = tmp_path_factory.mktemp("report")
    strategies = ("ddp", "parameter_server:servers=4,placement=dedicated,partition=even,overlap=true")
    write_grid(root, strategies=strategies, ranks=(2, 4), failed=("ring",))
    write_run(root / "many", make_record(64, server=True), strategy="many")
    return root


def run_probe(report, script, width, tmp_path):
    """Run `script` in the report at the given width and return the object that it posts."""
    page = tmp_path / "page.html"
    digest = b64encode(sha256(script.removeprefix("<script>").removesuffix("</script>").encode()).digest()).decode()
    text = report.read_text().replace("script-src", f"script-src 'sha256-{digest}'", 1)  # allow the probe
    head, end, tail = text.rpartition("</body>")
    page.write_text(head + script + end + tail)
    frame = tmp_path / "frame.html"
    frame.write_text(FRAME.format(width=width))
    dom, console_errors = run_browser(frame, tmp_path, "--window-size=1400,1400", "--dump-dom")
    assert console_errors == []
    match = re.search(r'data-seen="([^"]*)"', dom)
    assert match, dom[-2000:]
    return json.loads(unescape(match[1]))


@pytest.mark.timeout(120)
@pytest.mark.parametrize("width", [slow(1280), 360])
def test_report_fits_the_screen_and_is_interactive(folder, tmp_path, width):
    seen = run_probe(write_report(folder), PROBE, width, tmp_path)
    assert seen["width"] <= 0 and seen["inside"]
    assert "compute" in seen["compute"] and "rank 0" in seen["compute"]
    assert "exposed communication: all_reduce" in seen["exposed"] and "sends 1 kB" in seen["exposed"]
    assert "all_reduce" in seen["wire"] and "sends 1 kB" in seen["wire"]
    assert "ddp, 2 workers" in seen["plot"] and "training loss: 2" in seen["plot"]
    assert "compute" in seen["bar"]
    assert seen["zoomed"] and seen["restored"] and seen["fits"]
    assert seen["opened"] and seen["folded"]


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_report_prints_to_pdf(folder, tmp_path):
    target = tmp_path / "page.pdf"
    _, console_errors = run_browser(write_report(folder), tmp_path, f"--print-to-pdf={target}")
    assert console_errors == []
    assert target.read_bytes().startswith(b"%PDF")
    assert len(re.findall(rb"/Type\s*/Page\b", target.read_bytes())) >= 4


@pytest.mark.timeout(240)
def test_combined_page_fits_desktop_and_phone(tmp_path):
    predictions = gt.predict(workload="alexnet", gpu="h100", workers=[1, 2], batch=2)
    trained = gt.train("digits", steps=2, engine="simulated", cluster="ethernet-1g")
    compared = gt.compare(workload="alexnet", strategies="ddp", cluster="ethernet-1g", workers=2, out=tmp_path / "runs")
    results = {"<b>Train": trained, "Predict": predictions, "Compare": compared}
    page = gt.combine_reports(results, tmp_path / "all.html")
    for width in (1280, 375):
        seen = run_probe(page, LAYOUT_PROBE, width, tmp_path)
        assert seen["overflow"] <= 0 and seen["timelineDrawn"]
        assert seen["linkedHeadings"] == ["1. <b>Train", "2. Predict", "3. Compare"]
        assert 300 <= min(seen["chartWidths"]) <= max(seen["chartWidths"]) <= width
