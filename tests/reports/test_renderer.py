"""The renderer may fail, and no result is lost when it does."""

import os
import subprocess
import sys

import pytest

import geartrain as gt
from geartrain.reports import renderer
from geartrain.reports.renderer import FigureError, call_renderer

SIXTEEN_GIB_IN_KIB = 16 * 2**20


@pytest.fixture
def aborting_renderer(monkeypatch):
    broken = renderer._Renderer()
    monkeypatch.setattr(renderer, "_SERVER_SCRIPT", "import os; os.kill(os.getpid(), 9)")
    monkeypatch.setattr(renderer, "_renderer_of_process", lambda pid: broken)


@pytest.mark.extended
def test_results_are_saved_under_a_limit_on_address_space(tmp_path):
    compare = f"{sys.executable} -m geartrain compare --workload alexnet --steps 1 --jobs 1 --out saved"
    command = ["sh", "-c", f"ulimit -v {SIXTEEN_GIB_IN_KIB}; {compare}"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert process.returncode == 0, process.stderr
    assert (tmp_path / "saved/report.html").is_file()


@pytest.mark.extended
def test_run_keeps_its_page_without_a_renderer(aborting_renderer, tmp_path):
    result = gt.train("digits", steps=2, engine="simulated", out=tmp_path / "run")
    with pytest.warns(UserWarning, match="figures"):
        page = gt.combine_reports({"Run": result}, tmp_path / "report.html")
    assert "digits" in page.read_text()


def test_renderer_survives_a_bad_chart_and_restarts_after_it_is_killed():
    with pytest.raises(FigureError):
        call_renderer("svg_to_png", "not an image")
    version = call_renderer("get_vega_version")
    renderer._renderer_of_process(os.getpid())._process.kill()
    with pytest.raises(FigureError):
        call_renderer("get_vega_version")
    assert call_renderer("get_vega_version") == version
