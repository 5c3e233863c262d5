"""`geartrain doctor --train` runs a script through `run`, with a second node."""

import importlib
import os
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

import geartrain as gt
from geartrain.cli.doctor import run_trials
from geartrain.cli.doctor.run_trials import TRIALS
from geartrain.common.errors import RunError
from tests.job_server import require_nats_server
from tests.network.test_client import wait_until

self_test = importlib.import_module("geartrain.cli.doctor.self_test")

pytestmark = [pytest.mark.multi, pytest.mark.timeout(400)]


def is_at_work(process):
    with suppress(psutil.Error):
        return "resource_tracker" not in " ".join(process.cmdline())
    return False


def check(monkeypatch, out, name):
    monkeypatch.setattr(self_test, "list_families", dict)
    monkeypatch.setattr(self_test, "TRIALS", {name: TRIALS[name]})
    report = gt.self_test(device="cpu", out=out)
    assert list(out.iterdir()) == [report.file] and name.lower() in str(report).lower()
    return report, report.checks[-1]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.extended if name == "look-ahead" else pytest.mark.slow)
        for name in list(TRIALS)[:-1]
    ],
)
def test_a_trial_passes_and_leaves_nothing(monkeypatch, tmp_path, name):
    require_nats_server()
    monkeypatch.setenv("GEARTRAIN_RESUME", "elsewhere")
    earlier = set(psutil.Process().children(recursive=True))
    report, trial = check(monkeypatch, tmp_path, name)
    assert (report.outcome, trial.outcome) == ("passed", "passed"), trial
    left = set(psutil.Process().children(recursive=True)) - earlier
    wait_until(lambda: not any(map(is_at_work, left)))  # the server's companion ends by itself


@pytest.mark.newest_torch
def test_qlora_passes_with_bitsandbytes(monkeypatch):
    require_nats_server()
    optional = str(Path(sys.prefix, "optional"))  # see the Makefile
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([optional, *filter(None, [os.environ.get("PYTHONPATH")])]))
    assert "audited" in TRIALS["QLoRA run"].run("cpu")


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        pytest.param("targets = 2 * targets", "failed two audits", marks=pytest.mark.extended),
        pytest.param(
            "raise OSError('a broken card')", "(?s)second node has failed.*a broken card", marks=pytest.mark.slow
        ),
    ],
)
def test_a_faulty_second_node_fails_the_trial(monkeypatch, tmp_path, fault, message):
    require_nats_server()
    line = "    optimizer.zero_grad()\n"
    faulty = f"    if 'GEARTRAIN_MAIN' not in __import__('os').environ:\n        {fault}\n{line}"
    (tmp_path / "script.py").write_text(run_trials.SCRIPT.read_text().replace(line, faulty))
    monkeypatch.setattr(run_trials, "SCRIPT", tmp_path / "script.py")
    with pytest.raises(RunError, match=message):
        TRIALS["exact run"].run("cpu")


@pytest.mark.extended
def test_a_trial_is_skipped_without_a_server(monkeypatch, tmp_path):
    monkeypatch.setattr("shutil.which", lambda name, **options: None)
    report, trial = check(monkeypatch, tmp_path, "exact run")
    assert (report.outcome, trial.outcome) == ("passed", "skipped") and "nats-server" in trial.summary
