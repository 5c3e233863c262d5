"""The renderer may fail, and no result is lost when it does."""

import json
import os
import subprocess
import sys

import pytest

import geartrain as gt
from geartrain.planning.result import PlanResult
from geartrain.reports import renderer
from geartrain.reports.renderer import FigureError, call_renderer

SIXTEEN_GIB_IN_KIB = 16 * 2**20


@pytest.fixture
def aborting_renderer(monkeypatch):
    broken = renderer._Renderer()
    monkeypatch.setattr(renderer, "_SERVER_SCRIPT", "import os; os.kill(os.getpid(), 9)")
    monkeypatch.setattr(renderer, "_renderer_of_process", lambda pid: broken)


@pytest.mark.extended
def test_plan_is_saved_under_a_limit_on_address_space(tmp_path):
    plan = f"{sys.executable} -m geartrain plan --workload gpt2 --gpu a100 --workers 1 --tokens 10M --emit accelerate"
    command = ["sh", "-c", f"ulimit -v {SIXTEEN_GIB_IN_KIB}; {plan}"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert process.returncode == 0, process.stderr
    saved = {path.name for path in (tmp_path / "plan-accelerate").iterdir()}
    assert {"plan.html", "plan.json", "train.sh"} <= saved


def test_sweep_keeps_its_data_and_page_without_a_renderer(aborting_renderer, tmp_path):
    sweep = gt.sweep(["workers=2,4"], workload="resnet50", cluster="ethernet-10g", strategies=["ddp"])
    with pytest.warns(UserWarning, match="figures"):
        sweep.save(tmp_path)
    assert len(json.loads((tmp_path / "sweep.json").read_text())["points"]) == 2
    assert "<table" in (tmp_path / "index.html").read_text()
    assert not (tmp_path / "curves.svg").exists()


def test_interrupting_the_page_leaves_the_other_files(monkeypatch, tmp_path):
    def interrupt(self):
        raise KeyboardInterrupt

    plan = gt.plan(workload="gpt2", gpu="a100", workers=1, batch=8)
    monkeypatch.setattr(PlanResult, "to_html", interrupt)
    with pytest.raises(KeyboardInterrupt):
        plan.save(tmp_path)
    assert json.loads((tmp_path / "plan.json").read_text())["ranks"] == 1


def test_renderer_survives_a_bad_chart_and_restarts_after_it_is_killed():
    with pytest.raises(FigureError):
        call_renderer("svg_to_png", "not an image")
    version = call_renderer("get_vega_version")
    renderer._renderer_of_process(os.getpid())._process.kill()
    with pytest.raises(FigureError):
        call_renderer("get_vega_version")
    assert call_renderer("get_vega_version") == version
