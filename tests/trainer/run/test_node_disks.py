"""Tests of hosts that share no storage. A host is a launched process with a working folder of its own."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from geartrain.checkpoint.files import list_checkpoints
from geartrain.checkpoint.final_model import read_final_weights
from tests.runtime.launch.forked_programs import run_forked_together
from tests.runtime.launch.launching import ROOT, free_port
from tests.tasks.test_causal_lm import random_chats, save_chat_model, write_jsonl
from tests.tiers import slow

pytestmark = [pytest.mark.multi, pytest.mark.xdist_group("processes")]

PROGRAM = Path(__file__).with_name("own_disk_nodes.py")


def launch(folder, scenario, *arguments, num_hosts=2, fails=False):
    """Run a scenario of `PROGRAM` on all hosts, and return what the first one has recorded."""
    common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(num_hosts)}
    variables = [common | {"RANK": str(rank)} for rank in range(num_hosts)]
    hosts = run_forked_together([PROGRAM, scenario, *arguments], folder, variables, timeout=600)
    assert [host.returncode != 0 for host in hosts] == [fails] * num_hosts, "\n".join(host.stderr for host in hosts)
    if fails:
        return None
    return json.loads((folder / "results.json").read_text())


def weights(folder):
    return load_file(folder / "run" / "model" / "model.safetensors")


@pytest.mark.extended
@pytest.mark.parametrize("name", ["swapped", slow("same")])
def test_hosts_resume_their_replicas_from_their_own_disks(name, tmp_path):
    """They stop in the middle of a period, where the replicas differ."""
    results = launch(tmp_path, "resume", "diloco:period=4", name)
    assert results[name] == {"resumed_from": 6, "losses": results["whole"]["losses"]}
    for host in "ab":
        expected = weights(tmp_path / "whole" / "shared")
        torch.testing.assert_close(weights(tmp_path / name / host), expected, rtol=0, atol=0)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["first is new", slow("first is behind")])
def test_the_first_host_gets_the_checkpoint_of_another(name, tmp_path):
    results = launch(tmp_path, "resume", "ddp", name)
    assert results[name]["resumed_from"] == 6
    assert results[name]["losses"] == pytest.approx(results["whole"]["losses"], rel=1e-6)
    torch.testing.assert_close(weights(tmp_path / name / "b"), weights(tmp_path / "whole" / "shared"))


@pytest.mark.slow  # CI replaces the first host under `ddp`
def test_a_new_first_host_resumes_without_its_replica(tmp_path):
    result = launch(tmp_path, "resume", "diloco:period=4", "first is new")["first is new"]
    assert result["resumed_from"] == 6
    assert len(result["losses"]) == 12


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "steps",
    [{"swapped": 6, "damaged": 3, "refused": 3}, slow({"same": 6, "behind": 3})],
    ids=", ".join,
)
def test_pipeline_stages_resume_from_their_last_common_checkpoint(steps, tmp_path):
    results = launch(tmp_path, "stages", *steps)
    for name, step in steps.items():
        assert results[name] == {"resumed_from": step, "losses": pytest.approx(results["whole"]["losses"], rel=1e-5)}
        first, second = "ba" if name == "swapped" else "ab"
        torch.testing.assert_close(weights(tmp_path / name / first), weights(tmp_path / "whole" / "shared"))
        assert not (tmp_path / name / second / "run" / "model").exists()


@pytest.mark.extended
def test_the_first_host_collects_the_best_model_of_the_stages(tmp_path):
    launch(tmp_path, "best stages")


@pytest.mark.extended
def test_stages_stay_on_their_disks_when_another_node_becomes_the_small_one(tmp_path):
    assert launch(tmp_path, "small node")["resumed_from"] == 3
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
