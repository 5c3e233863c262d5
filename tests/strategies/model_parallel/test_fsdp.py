"""Tests of FSDP on PyTorch's `fully_shard`: equivalence with ddp, time, traffic and memory."""

from dataclasses import replace

import pytest
import torch

from geartrain.common.errors import StrategyError
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.memory import total_bytes
from geartrain.simulator.models.tracing.model_preset import classification_loss
from geartrain.simulator.models.tracing.traceable_model import Model, adamw
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.rank_memory import MemoryUsage
from geartrain.simulator.runs.run import Run
from geartrain.strategies import parse
from geartrain.tasks.models.gpt2 import GPT2Size, gpt2
from geartrain.tasks.registry import get_task
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER, Placement, train
from tests.strategies.model_parallel.pipelines import PairedLinearTask


def decoder():
    """Return a small GPT-2 whose LM head is tied to the embedding."""
    with torch.device("meta"):
        module = gpt2(GPT2Size(hidden_size=32, num_layers=4, num_heads=2, seq_len=16))
    return Model(
        module=module, inputs=[torch.empty(1, 16, dtype=torch.long)], loss=classification_loss, optimizer=adamw
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    "text", ["fsdp", "fsdp:dp_shard=4,prefetch=2", "fsdp:cpu_offload=true", "fsdp:dp_shard=4,tp=2"]
)
def test_cost_model_matches_simulation(text):
    """On two nodes, for a model whose blocks share an embedding."""
    run = Run(workload=decoder(), cluster="dgx-a100", workers=16, strategy=text, batch=32)
    # In a launch-bound step, the step graph counts stalls that the host hides as overlap, and the simulator does not.
    run = replace(run, framework="eager:overlap_slowdown=0")
    closed, simulated = run.predict(), run.predict(simulate=True)
    assert closed.estimator == "analytical model" and simulated.estimator == "simulated"
    assert closed.step_time == pytest.approx(simulated.step_time, rel=1e-6)
    assert closed.bytes_per_rank == simulated.bytes_per_rank
    assert closed.messages_per_rank == simulated.messages_per_rank


def test_mixed_precision_all_gathers_in_compute_dtype():
    """All-gather traffic is halved, and reduce-scatter traffic is unchanged."""
    runs = [Run(workload=f"resnet18:dtype={dtype}", cluster="dgx-a100", workers=4, strategy="fsdp", batch=8)
            for dtype in ("fp32", "bf16_mixed")]  # fmt: skip
    whole, mixed = (run.predict().bytes_per_rank for run in runs)
    assert mixed == pytest.approx(whole * 2 / 3, rel=0.03)  # the last block is gathered once


@pytest.mark.extended
@pytest.mark.parametrize("text", ["fsdp:tp=2", "fsdp:tp=2,dp_shard=2"])
def test_fsdp_with_tp_matches_synchronous_losses(text):
    """This includes weights with three columns, sharded across four ranks."""
    workers = 4 if text == "fsdp:tp=2" else 8
    shared, plain = (
        train(SIMULATED, parse(one), PairedLinearTask(), n, steps=2, batch=16)
        for one, n in ((text, workers), ("ddp", workers // 2))
    )
    for worker in range(workers):
        assert shared[worker]["losses"] == pytest.approx(plain[worker // 2]["losses"], rel=1e-12)


@pytest.mark.extended
def test_model_state_memory_is_sharded():
    """Each worker holds a quarter of the model state, plus activations and a few unsharded blocks."""
    workload = task_workload(get_task("characters"))
    alone, sharded = (
        CostModel.of(parse(text)).step_cost(workload, Placement(CLUSTER, workers), 4 * workers).memory
        for text, workers in (("single", 1), ("fsdp", 4))
    )
    for kind in ("parameters", "optimizer"):
        assert sharded[kind] == pytest.approx(alone[kind] / 4, rel=0.01)
    assert sharded["unsharded blocks"] < alone["parameters"] < total_bytes(alone)


def test_cpu_offload_moves_model_state_to_host():
    """Each worker gets a share of the host memory, and a shortage is reported."""
    run = Run(workload=decoder(), cluster="dgx-a100", workers=16, strategy="fsdp", batch=32)
    device, host = (one.predict().memory[0] for one in (run, replace(run, strategy="fsdp:cpu_offload=true")))
    assert host.total < device.total and not device.host
    assert {kind: host.host[kind] for kind in ("parameters", "optimizer")} == {
        kind: device.kinds[kind] for kind in ("parameters", "optimizer")
    }
    assert host.host_limit == 2e12 / 8
    small = replace(host, host_limit=1000)
    assert small.shortage == MemoryUsage(sum(host.host.values()), 1000, on_host=True)


def test_backend_staging_copy_adds_one_block_of_memory():
    """Measured for gloo as in `benchmarks/accuracy/memory.py`: 1.446 MB on two workers, with a copy of 131 kB."""
    workload = task_workload(get_task("digits"))
    gloo = load_cluster("local")
    others = gloo.model_copy(update={"collectives": gloo.collectives.model_copy(update={"staging_copy": None})})
    with_copy, without = (
        total_bytes(CostModel.of(parse("fsdp")).step_cost(workload, Placement(cluster, 2), 64).memory)
        for cluster in (gloo, others)
    )
    assert with_copy == pytest.approx(1.446e6, rel=0.1)
    assert with_copy - without >= 4 * (512 * 64 + 64)  # in-flight gradients of the largest block


def test_invalid_sharding_raises():
    with pytest.raises(StrategyError, match=r"dp_shard=1.*ddp"):
        parse("fsdp:dp_shard=1")
    with pytest.raises(StrategyError, match=r"dp_shard=4\b.*\b6"):
        parse("fsdp:dp_shard=4").roles(6)
    with pytest.raises(StrategyError, match="tensor_parallel"):
        parse("fsdp:tp=4").roles(4)
