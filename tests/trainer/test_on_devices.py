"""Tests strategies under torchrun, on the CPU and, if two GPUs are available, with NCCL."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.python_path import python_path
from tests.tiers import slow

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(600), pytest.mark.xdist_group("processes")]
HERE = Path(__file__).parent
DEVICES = pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]


def torchrun_two_ranks(device, *command, servers=0):
    """Run a command under torchrun, with two workers and `servers` more processes, and return its stdout and stderr."""
    if device == "cuda" and torch.cuda.device_count() < 2:
        pytest.skip("NCCL wants a device for each rank, and there is one")
    hidden = {"CUDA_VISIBLE_DEVICES": ""} if device == "cpu" else {}
    environ = {**os.environ, "PYTHONPATH": python_path(HERE.parents[1]), **hidden}
    launcher = [*TORCHRUN, "--nproc-per-node", str(2 + servers)]
    done = subprocess.run([*launcher, *command], env=environ, capture_output=True, text=True, timeout=580)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout, done.stderr


@pytest.mark.slow  # CI attaches strategies on real processes in tests/conformance/test_gpus.py
@DEVICES
def test_all_attachable_strategies_train_under_torchrun(device):
    lines, _ = torchrun_two_ranks(device, str(HERE / "every_strategy.py"))
    found = [json.loads(line) for line in lines.splitlines() if line.startswith("{")]
    assert len(found) > 40 and {one["device"] for one in found} == {device}
    for one in found:
        assert one["after"] < 0.9 * one["before"], one
        assert all(one["weights"] == other["weights"] for other in found if other["method"] == one["method"]), one


@DEVICES
@pytest.mark.parametrize("strategies", ["ddp,parameter_server", slow("ddp,parameter_server,async_sgd,adpsgd,fsdp")])
def test_compare_runs_strategies_with_and_without_servers(device, strategies):
    words = ["compare", "--engine", "real", "--task", "digits", "--workers", "2", "--steps", "5", "--json"]
    text, stderr = torchrun_two_ranks(device, "-m", "geartrain", *words, "--strategies", strategies, servers=1)
    assert [run["strategy"] for run in json.loads(text)["runs"] if run["final_loss"] > 0] == strategies.split(",")
    assert ("its own CUDA device" in stderr) == (device == "cuda")
