"""Scripts without any geartrain in them, in the environment with which `run` and `join` start them."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.pool.environment import ALONE_VARIABLE, script_environment
from tests.integrations.test_elastic_libraries import HAS_LIBRARIES
from tests.job_server import start_server
from tests.python_path import python_path
from tests.trainer.example_loops import make_model
from tests.trainer.loops import run


def run_python(folder, *arguments, path=None, cwd=None, **variables):
    environment = {**os.environ, "PYTHONPATH": path or python_path(), "GEARTRAIN_POOL": str(folder), **variables}
    environment |= script_environment(environment, end_file=folder / "ended", strategy=None)
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(command, env=environment, cwd=cwd or folder, capture_output=True, text=True, timeout=300)


def test_an_interpreter_runs_its_own_sitecustomize_and_imports_nothing_else(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.is_customized = True")
    script = "import sys; print(sys.is_customized, [name for name in sys.modules if name.startswith('geartrain')])"
    done = run_python(tmp_path, "-c", script, path=str(tmp_path))
    assert (done.stdout, done.stderr) == ("True []\n", "")


def test_an_environment_without_geartrain_fails_only_when_the_script_trains(tmp_path):
    (tmp_path / "geartrain.py").write_text("raise ImportError")
    (tmp_path / "transformers").mkdir()
    (tmp_path / "transformers/__init__.py").touch()
    (tmp_path / "transformers/trainer.py").write_text("class Trainer:\n    train = _save_checkpoint = print")
    script = "from transformers.trainer import Trainer; print('imported'); Trainer().train()"
    done = run_python(tmp_path, "-c", script, path=str(tmp_path))
    assert (done.returncode, done.stdout) == (1, "imported\n")
    assert sys.executable in done.stderr and "Traceback" not in done.stderr


def test_the_requested_strategy_replaces_only_auto(monkeypatch):
    def attach(ctx, strategy):
        model = make_model()
        with gt.attach(model, torch.optim.SGD(model.parameters()), strategy=strategy) as job:
            return job.driver.strategy

    monkeypatch.setenv("GEARTRAIN_STRATEGY", "diloco:period=7")
    assert run(lambda ctx: [attach(ctx, None), attach(ctx, "auto")], 1) == [[gt.DiLoCo(period=7)] * 2]
    with pytest.raises(StrategyError, match="ddp"):
        attach(None, "ddp")


@pytest.mark.multi
@pytest.mark.extended
def test_a_plain_loop_in_a_child_interpreter_is_stopped_before_its_first_step(tmp_path):
    (tmp_path / "loop.py").write_text("import torch\ntorch.optim.SGD([torch.ones(1)]).step()\nprint('stepped')")
    parent = "import subprocess, sys; sys.exit(subprocess.call([sys.executable, 'loop.py']))"
    done = run_python(tmp_path, "-c", parent, GEARTRAIN_JOIN="invite", GEARTRAIN_MAIN="1")
    assert (done.returncode, done.stdout) == (1, "")
    assert "gt.attach(" in done.stderr and "loop.py, line 2" in done.stderr


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.parametrize("is_main", [True, False])
def test_under_run_only_the_main_node_goes_on_with_a_plain_loop(is_main, tmp_path):
    (tmp_path / "loop.py").write_text("import torch\ntorch.optim.SGD([torch.ones(1)]).step()\nprint('stepped')")
    variables = {"GEARTRAIN_MAIN": "1", ALONE_VARIABLE: "1"} if is_main else {}
    done = run_python(tmp_path, "loop.py", GEARTRAIN_JOIN="invite", **variables)
    assert (done.returncode, done.stdout) == (0, "stepped\n" * is_main)
    assert "loop.py, line 2" in done.stderr and (tmp_path / "ended").exists()
    assert not is_main or done.stderr.count("\n") == 1


WITHOUT_OPTIMIZER = """\
import os, torch
model = torch.nn.Linear(2, 2)
for rate in (0, 0, 0, 0.1, 0.1, 0.1):
    model(torch.ones(2)).square().sum().backward()
    for weight in model.parameters():
        weight.data.add_(weight.grad, alpha=-rate)
    print(int(os.path.exists("ended")), end="")
"""


@pytest.mark.multi
@pytest.mark.extended
def test_a_loop_without_an_optimizer_gets_its_line_once_the_weights_change(tmp_path):
    (tmp_path / "loop.py").write_text(WITHOUT_OPTIMIZER)
    done = run_python(tmp_path, "loop.py", GEARTRAIN_JOIN="invite", GEARTRAIN_MAIN="1", **{ALONE_VARIABLE: "1"})
    assert (done.returncode, done.stdout) == (0, "000011")
    [line] = done.stderr.splitlines()
    assert "without an optimizer" in line and "loop.py, line 4" in line


def rows_in(folder):
    return [row for line in (folder / "rows").read_text().splitlines() for row in json.loads(line)]


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.skipif(not HAS_LIBRARIES, reason="the extra 'libraries' is not installed")
@pytest.mark.parametrize(
    "library", ["transformers", "pytorch_lightning", pytest.param("lightning", marks=pytest.mark.slow)]
)
def test_a_killed_script_resumes_on_two_nodes_and_ends_with_its_own_models(library, tmp_path):
    with start_server(tmp_path / "server", min_nodes=2) as server:
        arguments = ["-m", "tests.integrations.unchanged_runs", library, server.invite_path, tmp_path]
        done = run_python(tmp_path, *arguments, cwd=Path(__file__).parents[2], GEARTRAIN_STRATEGY="ddp")
    assert done.returncode == 0, done.stderr[-4000:]
    for name in ("first.pt", "second.pt"):
        torch.testing.assert_close(torch.load(tmp_path / "main" / name), torch.load(tmp_path / "plain" / name))

    # The job has resumed after its first epoch, of three. The second training has one epoch.
    helper = rows_in(tmp_path / "helper")
    assert helper and sorted(rows_in(tmp_path / "main") + helper) == sorted(3 * list(range(48)))
    assert [path.name for path in (tmp_path / "helper").rglob("*") if path.is_file()] == ["rows"]
    assert (tmp_path / "helper-ended").exists()
    # Counted before its job had ended, the first training would appear twice.
    assert (tmp_path / "main-ended").read_text().count("\n") == 2
    assert "single sample" not in done.stderr
