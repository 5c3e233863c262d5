"""Strategies on three machines with empty folders train the weights that they do under torchrun."""

import json
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch

from benchmarks.common.wan import Wan
from geartrain.checkpoint.final_model import read_final_weights
from geartrain.strategies import STRATEGY_REGISTRY, parse
from tests.pool import machines as machines_module
from tests.pool.machines import Machines
from tests.python_path import python_path
from tests.runtime.launch.forked_programs import run_forked_torchrun
from tests.runtime.launch.launching import ROOT

PROGRAM = "tests.pool.fixed.each_strategy"

# Starts the program as `geartrain train` is started, so that one set of processes serves all strategies.
LAUNCHER = f"""
import sys
from geartrain.cli.commands import run
from geartrain.pool.run_record import RunRequest
from geartrain.pool.shipment import Shipment
RunRequest.is_own_command = True
run._prepare = lambda request, resume: (request.command, Shipment(request, request.command))
request = RunRequest(command=[sys.executable, "-m", {PROGRAM!r}, *sys.argv[1:]], nodes=3, variables=["PYTHONPATH"])
sys.exit(run._launch(request, resume=False))
"""

FAMILIES = ["powersgd", "diloco", "dpsgd", "parameter_server", "async_sgd", "gear", "fsdp", "pipeline", "switchml"]

REFUSED = {"single": "trains in one process"}
# Also under torchrun: two mix what has arrived, and gossipfl pairs its workers by measured times.
DEPEND_ON_TIMING = ("adpsgd", "pc_asgd", "gossipfl")


def train_on_pool(root, names, monkeypatch, *, behind_nat):
    with Wan() if behind_nat else nullcontext() as wan, Machines(root, wan) as machines:
        if behind_nat:
            wan.add("main")
        for name in ("a", "b"):
            if behind_nat:
                wan.add(name, nat=True)
            machines.add("main", name, *([] if behind_nat or name == "b" else ["--address", "127.0.0.1:0"]))
        monkeypatch.setattr(machines_module, "PROGRAM", LAUNCHER)
        run = machines.start("main", *names, PYTHONPATH=python_path(ROOT))
        assert run.process.wait(60 * len(names)) == 0
    return json.loads((root / "main" / "errors.json").read_text())


def train_under_torchrun(folder, names):
    folder.mkdir()
    script = Path(__file__).with_name("each_strategy.py")
    done = run_forked_torchrun(script, names, folder, timeout=60 * len(names), processes=3, GLOO_SOCKET_IFNAME="lo")
    assert done.returncode == 0, done.stderr


def is_deterministic(name):
    strategy = parse(name)
    if name in DEPEND_ON_TIMING or strategy.requirements.dynamic_batch_size:
        return False
    return strategy.effect not in ("asynchronous", "chosen")


def check(root, names, monkeypatch, *, behind_nat):
    errors = train_on_pool(root, names, monkeypatch, behind_nat=behind_nat)
    assert errors.keys() == REFUSED.keys() & set(names), errors
    assert all(REFUSED[name] in error for name, error in errors.items()), errors
    trained = [name for name in names if name not in errors]
    assert all((root / "main" / name / "model").is_dir() for name in trained)

    compared = [name for name in trained if is_deterministic(name)]
    train_under_torchrun(root / "torchrun", compared)
    weights = {
        side: {name: read_final_weights(root / side / name / "final-weights") for name in compared}
        for side in ("main", "torchrun")
    }
    torch.testing.assert_close(weights["main"], weights["torchrun"], rtol=0, atol=1e-6)


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_collectives_messages_between_peers_and_a_server(tmp_path, monkeypatch):
    check(tmp_path, ["fsdp", "dpsgd", "parameter_server"], monkeypatch, behind_nat=False)


@pytest.mark.slow  # to the pool, the families differ only in how they communicate
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_one_strategy_of_each_family(tmp_path, monkeypatch):
    check(tmp_path, FAMILIES, monkeypatch, behind_nat=False)


@pytest.mark.slow
@pytest.mark.emu
@pytest.mark.timeout(3600)
def test_every_strategy_behind_nat(tmp_path, monkeypatch):
    check(tmp_path, list(STRATEGY_REGISTRY), monkeypatch, behind_nat=True)
