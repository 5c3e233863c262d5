"""Tests of hosts that share no storage. A host is a launched process with a working folder of its own."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from geartrain.training.checkpoint.files import list_checkpoints
from tests.runtime.launch.launching import ROOT, free_port

pytestmark = [pytest.mark.multi, pytest.mark.xdist_group("processes")]

PROGRAM = Path(__file__).with_name("own_disk_nodes.py")


def launch(folder, scenario, num_hosts=2):
    """Run a scenario of `PROGRAM` on all hosts, and return what the first one has recorded."""
    environ = {**os.environ, "PYTHONPATH": str(ROOT), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    environ |= {"WORLD_SIZE": str(num_hosts), "OMP_NUM_THREADS": "1"}
    with ExitStack() as stack:
        processes = []
        for rank in range(num_hosts):
            command = [sys.executable, PROGRAM, scenario]
            processes.append(subprocess.Popen(command, cwd=folder, env={**environ, "RANK": str(rank)}))
            stack.callback(processes[-1].kill)
        assert [process.wait(600) for process in processes] == [0] * num_hosts
    return json.loads((folder / "results.json").read_text())


def weights(folder):
    return load_file(folder / "run" / "model" / "model.safetensors")


@pytest.mark.extended
def test_hosts_resume_from_their_own_disks(tmp_path):
    results = launch(tmp_path, "resume")
    expected = results["diloco whole"]
    for name in ("diloco same", "diloco swapped"):  # in the middle of a period, where the replicas differ
        assert results[name] == {"resumed_from": 6, "losses": expected["losses"]}
        for host in "ab":
            torch.testing.assert_close(
                weights(tmp_path / name / host), weights(tmp_path / "diloco whole" / "shared"), rtol=0, atol=0
            )
    expected = results["ddp whole"]
    for name in ("ddp first is new", "ddp first is behind"):
        assert results[name]["resumed_from"] == 6
        assert results[name]["losses"] == pytest.approx(expected["losses"], rel=1e-6)
        torch.testing.assert_close(weights(tmp_path / name / "b"), weights(tmp_path / "ddp whole" / "shared"))
    assert results["diloco first is new"]["resumed_from"] == 6
    assert len(results["diloco first is new"]["losses"]) == 12


@pytest.mark.slow
def test_what_needs_shared_storage_is_refused_and_the_rest_trains(tmp_path):
    results = launch(tmp_path, "layouts", num_hosts=4)
    for strategy in ("fsdp", "parameter_server"):
        assert "do not share a folder" in results[strategy]
        assert not list_checkpoints(tmp_path / strategy / "a" / "run" / "checkpoints")
    assert results["sharded replicas"]["resumed_from"] == 6
    assert results["sharded replicas"]["losses"] == pytest.approx(results["whole"]["losses"], rel=1e-5)
    assert results["best"] == [1, 1]


@pytest.mark.slow
def test_hosts_start_from_the_weights_of_the_first(tmp_path):
    results = launch(tmp_path, "different weights")
    for strategy in ("ddp", "fsdp", "parameter_server"):
        assert results[strategy]["losses"] == pytest.approx(results["equal"]["losses"], rel=1e-5)


@pytest.mark.slow
@pytest.mark.emu
@pytest.mark.parametrize(("strategy", "saved_step"), [("diloco:period=4", 3), ("ddp", 1)])
def test_sigterm_during_a_long_exchange_saves_the_state_from_before_it(tmp_path, strategy, saved_step):
    script = f"""
        ip link set lo up mtu 1500
        tc qdisc add dev lo root tbf rate 4mbit burst 32kb latency 100ms
        export MASTER_ADDR=127.0.0.1 MASTER_PORT=29500 WORLD_SIZE=2 PYTHONPATH={ROOT}
        RANK=0 {sys.executable} {PROGRAM} signalled {strategy} {saved_step} &
        RANK=1 {sys.executable} {PROGRAM} signalled {strategy} {saved_step}
        wait $!
    """
    subprocess.run(["unshare", "-rn", "bash", "-ec", script], cwd=tmp_path, check=True, timeout=600)
    for host in "ab":
        (checkpoint,) = list_checkpoints(tmp_path / "signalled" / host / "run" / "checkpoints")
        assert checkpoint.name == f"step-{saved_step:08d}"
