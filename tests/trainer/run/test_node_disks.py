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

from geartrain.checkpoint.files import list_checkpoints
from geartrain.checkpoint.final_model import read_final_weights
from tests.python_path import python_path
from tests.runtime.launch.launching import ROOT, free_port
from tests.tasks.test_causal_lm import random_chats, save_chat_model, write_jsonl

pytestmark = [pytest.mark.multi, pytest.mark.xdist_group("processes")]

PROGRAM = Path(__file__).with_name("own_disk_nodes.py")


def launch(folder, scenario, *arguments, num_hosts=2, fails=False):
    """Run a scenario of `PROGRAM` on all hosts, and return what the first one has recorded."""
    environ = {
        **os.environ,
        "PYTHONPATH": python_path(ROOT),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
    }
    environ |= {"WORLD_SIZE": str(num_hosts), "OMP_NUM_THREADS": "1"}
    with ExitStack() as stack:
        processes = []
        for rank in range(num_hosts):
            command = [sys.executable, PROGRAM, scenario, *arguments]
            processes.append(subprocess.Popen(command, cwd=folder, env={**environ, "RANK": str(rank)}))
            stack.callback(processes[-1].kill)
        assert [process.wait(600) != 0 for process in processes] == [fails] * num_hosts
    if fails:
        return None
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


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_pipeline_stages_resume_from_their_last_common_checkpoint(tmp_path):
    results = launch(tmp_path, "stages")
    for name, step in {"same": 6, "swapped": 6, "behind": 3, "damaged": 3, "refused": 3}.items():
        assert results[name] == {"resumed_from": step, "losses": pytest.approx(results["whole"]["losses"], rel=1e-5)}
        first, second = "ba" if name == "swapped" else "ab"
        torch.testing.assert_close(weights(tmp_path / name / first), weights(tmp_path / "whole" / "shared"))
        assert not (tmp_path / name / second / "run" / "model").exists()
    assert results["small node"]["resumed_from"] == 3
    assert read_final_weights(tmp_path / "small node" / "b" / "run" / "final-weights").keys() == {"3.weight", "3.bias"}


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_auto_pipelines_a_model_that_fits_on_no_node(tmp_path):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 512, "intermediate_size": 2048, "num_hidden_layers": 4, "num_attention_heads": 4}
    save_chat_model(tmp_path / "base", transformers.LlamaConfig(**sizes))
    write_jsonl(tmp_path / "chats.jsonl", [{"messages": messages} for messages in random_chats(12)])
    results = launch(tmp_path, "auto stages")
    assert "pp=2" in results["chosen"] or results["chosen"].startswith("spp:")  # the pipeline of either planner
    assert results["resumed_from"] == 10
    adapter = load_file(tmp_path / "auto" / "a" / "run" / "model" / "adapter_model.safetensors")
    assert len(adapter) == 4 * 7 * 2
    assert all(weight.any() for weight in adapter.values())


@pytest.mark.slow
def test_a_standby_node_collects_the_stages_of_the_others(tmp_path):
    assert launch(tmp_path, "standby stages", num_hosts=3)["resumed_from"] == 3


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_stage_that_is_killed_during_a_save_leaves_a_common_checkpoint(tmp_path):
    def saved_steps(node):
        return [int(path.name[-8:]) for path in list_checkpoints(tmp_path / "killed" / node / "run" / "checkpoints")]

    launch(tmp_path, "killed stage", "3", fails=True)
    assert (saved_steps("a"), saved_steps("b")) == ([3], [])
    launch(tmp_path, "killed stage", "6", fails=True)
    assert (saved_steps("a"), saved_steps("b")) == ([3, 6], [3])
    results = launch(tmp_path, "killed stage", "0")
    assert (saved_steps("a"), saved_steps("b")) == ([9], [9])
    assert results["resumed"] == {"resumed_from": 3, "losses": results["whole"]["losses"]}


@pytest.mark.slow
def test_what_needs_shared_storage_is_refused_and_the_rest_trains(tmp_path):
    results = launch(tmp_path, "layouts", num_hosts=4)
    assert "do not share a folder" in results["fsdp"]
    assert not list_checkpoints(tmp_path / "fsdp" / "a" / "run" / "checkpoints")
    assert results["server"] == {"resumed_from": 6, "losses": results["whole server"]["losses"]}
    torch.testing.assert_close(weights(tmp_path / "server" / "a"), weights(tmp_path / "whole server" / "shared"))
    assert results["sharded replicas"]["resumed_from"] == 6
    assert results["sharded replicas"]["losses"] == pytest.approx(results["whole"]["losses"], rel=1e-5)
    assert results["sharded stages"]["resumed_from"] == 6
    torch.testing.assert_close(weights(tmp_path / "sharded stages" / "a"), weights(tmp_path / "whole" / "shared"))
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
