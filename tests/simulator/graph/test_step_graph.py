"""Checks step graphs against hand calculations and published formulas."""

from dataclasses import replace
from functools import cache

import pytest

from geartrain.common.errors import StrategyError
from geartrain.core.framework import parse_framework
from geartrain.core.layout import BlockPlan, CommOverlap, ParallelLayout
from geartrain.core.model.analysis.structure import Block
from geartrain.simulator.cluster import Placement, load_cluster, parse_cluster
from geartrain.simulator.compute.models import step_times
from geartrain.simulator.compute.parser import parse_compute
from geartrain.simulator.graph.cost import layout_cost
from geartrain.simulator.memory import total_bytes, worker_memory
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.workload.spec import Layer, ParameterSpec, Workload
from geartrain.simulator.workload.transforms import with_activation_checkpointing

LLAMA = "llama-7b:seq_len=128,num_layers=2,dtype=bf16_mixed,attention=fused"
DP, MB = ("dp",), 10**6
FSDP = BlockPlan(param_shard=DP, grad_shard=DP, optim_shard=DP)

# Eight blocks of 4 MB. Per sample, forward takes 1 s, backward takes 2 s, and 1,000 bytes are saved.
CHAIN = Workload(
    name="chain",
    source="chosen",
    layers=tuple(
        Layer(
            name=f"b{i}",
            parameters=(ParameterSpec(f"b{i}.w", (MB,), i),),
            forward_flop=1e12,
            backward_flop=2e12,
            activation=1000,
        )
        for i in range(8)
    ),
    blocks=tuple(Block(modules=(f"b{i}",), shape=(1,)) for i in range(8)),
    optimizer_state=2,
)


@cache
def star(bandwidth="1 TB/s", extra=""):
    return parse_cluster(f"""
        name = "star"
        source = "chosen"
        [[nodes]]
        count = "any"
        device = {{name = "d", flops.fp32 = "1 TFLOP/s", memory = "1 GB", memory_bandwidth = "1 TB/s", source = "-"}}
        [topology]
        kind = "star"
        link = {{ bandwidth = "{bandwidth}", latency = "1 us" }}
        {extra}""")


def cost(mesh, batch, *, workload=CHAIN, cluster=None, framework="eager", **options):
    layout = ParallelLayout(mesh=tuple(mesh.items()), **options)
    placement = Placement(cluster or star(), layout.world_size)
    return layout_cost(workload, layout, placement, batch, framework=parse_framework(framework))


def llama(mesh, batch, **options):
    return cost(mesh, batch, **{"workload": get_workload(LLAMA), "cluster": load_cluster("dgx-b200"), **options})


def close(value):
    return pytest.approx(value, rel=1e-3)


@pytest.mark.parametrize(
    ("schedule", "blocks", "bubble"),
    [("gpipe", 2, 3 * 6), ("1f1b", 2, 3 * 6), ("interleaved", 1, 3 * 6 / 2), ("zero_bubble", 2, 3 * 2)],
)
def test_pipeline_bubbles_match_the_published_formulas(schedule, blocks, bubble):
    points = tuple(f"b{index}" for index in range(blocks, 8, blocks))
    result = cost({"pp": 4}, 8, schedule=schedule, split_points=points, num_microbatches=8)
    assert (result.compute, result.bubble) == close((8 * 6, bubble))


def test_1f1b_keeps_one_microbatch_per_stage_and_gpipe_keeps_all():
    options = {"split_points": ("b2", "b4", "b6"), "num_microbatches": 8}
    for schedule, in_flight in (("1f1b", 4), ("gpipe", 8)):
        assert cost({"pp": 4}, 8 * MB, schedule=schedule, **options).memory["activations"] == in_flight * 2000 * MB


def test_fsdp_exposes_only_its_first_gather_and_last_reduction_on_fast_links():
    result = cost({"dp": 4}, 4, default=FSDP, cluster=star("6 MB/s"))  # 0.5 s per collective
    assert (result.compute, result.exposed_communication, result.hidden_communication) == close((24, 1, 10.5))
    blocking = cost({"dp": 4}, 4, default=FSDP, cluster=star("6 MB/s"), overlap=CommOverlap(prefetch=0))
    assert blocking.exposed_communication > 15 * 0.5


def test_fsdp_is_bound_by_its_collectives_on_slow_links():
    assert cost({"dp": 4}, 4, default=FSDP, cluster=star("0.3 MB/s")).step_time == close(23 * 10 + 1)


@pytest.mark.parametrize(
    ("plan", "collectives"),
    [
        (BlockPlan(), 2 * 8),
        (BlockPlan(optim_shard=DP), 8 + 8),
        (BlockPlan(optim_shard=DP, grad_shard=DP), 8 + 3 * 8),
        (FSDP, 3 * (8 + 7 + 8)),
    ],
)
def test_traffic_of_zero_stages_with_accumulation(plan, collectives):
    result = cost({"dp": 4}, 12, default=plan, num_microbatches=3)
    assert result.sent[0].nbytes == close(collectives * 3 * MB)
    assert result.memory["optimizer"] == 64 * MB // (4 if plan.optim_shard else 1)


def test_offload_moves_the_state_to_the_host_and_takes_longer():
    plain, offloaded = (cost({"dp": 4}, 4, default=replace(FSDP, cpu_offload=flag)) for flag in (False, True))
    assert total_bytes(offloaded.host) == 4 * 8 * MB and not plain.host
    assert offloaded.memory["parameters"] == offloaded.memory["optimizer"] == 0
    assert offloaded.step_time > plain.step_time


def test_slow_device_delays_the_stage_that_the_rank_order_gives_it():
    cluster = star(extra="[[overrides.nodes]]\nnode = 1\nspeed = 0.5")
    for order, seconds in (((0, 1), 6 + 2 * 18), ((1, 0), 2 * 6 + 18)):
        assert cost({"pp": 2}, 1, cluster=cluster, split_points=("b2",), rank_order=order).step_time == close(seconds)
    assert cost({"dp": 2}, 2, cluster=cluster, default=FSDP).step_time == close(2 * 24)


@pytest.mark.parametrize("checkpoint", ["none", "blocks"])
@pytest.mark.parametrize("batch", [1, 512])
def test_one_rank_is_close_to_the_traced_step_in_mixed_precision(checkpoint, batch):
    """The graph has its own casts of parameters and gradients instead of the traced ones."""
    workload = with_activation_checkpointing(get_workload("llama-7b:seq_len=128,num_layers=2"), checkpoint)
    placement = Placement(load_cluster("dgx-a100"), 1)
    result = layout_cost(workload, ParallelLayout(mesh=(("dp", 1),)), placement, batch)
    assert result.step_time == pytest.approx(step_times(workload, placement.device(0), batch).total, rel=0.04)


@pytest.mark.parametrize("checkpoint", ["none", "blocks"])
@pytest.mark.parametrize("compute", ["roofline", "profile:a100"])
def test_one_rank_costs_as_much_as_the_traced_step(checkpoint, compute):
    workload = with_activation_checkpointing(get_workload("llama-7b:seq_len=128,num_layers=2,dtype=fp32"), checkpoint)
    placement, compute_model = Placement(load_cluster("dgx-a100"), 1), parse_compute(compute)
    for batch in (1, 512):
        result = layout_cost(workload, ParallelLayout(mesh=(("dp", 1),)), placement, batch, compute_model)
        # The traced step also merges the backward of a block's last layer into its recomputation.
        tolerance = 1e-4 if checkpoint == "none" else 0.01
        seconds = step_times(workload, placement.device(0), batch, compute_model).total
        assert result.step_time == pytest.approx(seconds, rel=tolerance)
        if checkpoint == "none":
            assert total_bytes(result.memory) == close(total_bytes(worker_memory(workload, batch, gradients="fresh")))


def test_sequence_parallelism_saves_memory_and_compute():
    plain, sequence = (
        llama({"tp": 8}, 512, default=BlockPlan(tensor=("tp",), sequence_parallel=flag)) for flag in (False, True)
    )
    assert sequence.memory["activations"] < plain.memory["activations"] and sequence.compute < plain.compute
    assert sequence.sent[0].nbytes == close(plain.sent[0].nbytes * 18 / 16)


def test_megatron_exchanges_hidden_states_ten_times_per_block_and_shards_master_weights():
    plan = BlockPlan(tensor=("tp",), optim_shard=DP, sequence_parallel=True, vocab_parallel=True)
    result = llama({"dp": 1, "tp": 8}, 3, default=plan, framework="megatron")
    assert result.sent[0].nbytes == close(3 * (10 * 2 + 5) * 7 / 8 * (128 * 4096 * 2))  # five for embedding and head
    memory = llama({"dp": 4, "tp": 2}, 4, default=plan, framework="megatron").memory
    numel = get_workload(LLAMA).num_parameters / 2
    assert [memory[kind] / numel for kind in ("parameters", "gradients", "optimizer")] == close([2, 4, 12 / 4])


def test_profile_that_does_not_cover_the_workload_says_so():
    assert "predicted for eager PyTorch" in cost({"dp": 2}, 2, framework="megatron").notes[-1]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"default": BlockPlan(context=DP)}, "attention=fused"),
        ({"default": BlockPlan(expert=DP)}, r"\bep\b"),
        ({"default": BlockPlan(tensor=DP, sequence_parallel=True)}, "sequence_parallel=true"),
        ({"num_microbatches": 3}, r"num_microbatches=3.*\b6\b"),
        ({"split_points": ("b9",)}, "split_points.*b9"),
    ],
)
def test_layout_that_does_not_suit_the_workload_raises(options, message):
    with pytest.raises(StrategyError, match=message):
        cost({"pp": 2, "dp": 2}, 4, **{"split_points": ("b4",), **options})
