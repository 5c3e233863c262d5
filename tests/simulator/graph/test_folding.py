"""A graph with one block in place of a run of identical ones costs exactly as much as the graph with all of them."""

from dataclasses import asdict
from functools import cache

import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from geartrain.common.errors import StrategyError
from geartrain.core.framework import EAGER
from geartrain.simulator.cluster import Placement, typical_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.graph.builder import build_step_graph
from geartrain.simulator.graph.framework_overhead import with_framework_timing
from geartrain.simulator.graph.framework_profiles import load_framework
from geartrain.simulator.graph.nodes import Subgraph
from geartrain.simulator.graph.partitioned_model import PartitionedModel, partition_workload
from geartrain.simulator.models.workloads import get_workload
from geartrain.strategies.model_parallel.parallel import Parallel

MODELS = ("llama3-8b", "llama3-8b:tuning=lora", "gpt2", "mixtral-8x7b", "resnet50")
FRAMEWORKS = ("eager", "eager", "megatron", "megatron:dp_overlap=true", "torchtitan", "transformers", "nanotron")
SHARDS = "dp_shard+cp"
TIMES = ("compute", "bubble", "exposed_communication", "hidden_communication", "launch", "kernels")

workload = cache(get_workload)


@cache
def placement(gpu, count):
    return Placement(typical_cluster(gpu, count), count)


def examples(count):
    return settings(max_examples=count, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))


@st.composite
def layout_options(draw, model):
    def pick(*values):
        return draw(st.sampled_from(values))

    is_transformer = model != "resnet50"
    pp = pick(1, 1, 2, 3)
    tp = pick(1, 2) if is_transformer else 1
    dp_shard = pick(4, 2, 1)
    schedule = pick("1f1b", "interleaved", "zero_bubble", "gpipe") if pp > 1 else "1f1b"
    param_shard, grad_shard = pick((SHARDS, SHARDS), ("off", SHARDS), ("off", "off"))
    optim_shard = pick(SHARDS, SHARDS, f"dp_replicate+{SHARDS}")
    checkpoint = pick("none", "selective", "full")
    return {
        "dp_replicate": pick(2, 1),
        "dp_shard": dp_shard,
        "pp": pp,
        "tp": tp,
        "cp": pick(1, 1, 2) if is_transformer else 1,
        "ep": pick(1, dp_shard) if "mixtral" in model else 1,
        "sequence_parallel": tp > 1 and pick(False, True),
        "param_shard": param_shard,
        "grad_shard": grad_shard,
        "optim_shard": optim_shard,
        "two_level_chunks": pick(0, 2),
        "reshard_after_forward": pick(True, False),
        "prefetch": pick(1, 0, 2, 3),
        "num_microbatches": pp * pick(1, 2, 3),
        "schedule": schedule,
        "virtual_stages": 2 if schedule == "interleaved" else 1,
        "activation_checkpoint": checkpoint,
        "activation_offload": checkpoint == "full" and pick(False, True),
        "cpu_offload": pick(False, False, True),
        "framework": pick(*FRAMEWORKS),
    }


def check_random_layout(data):
    model = data.draw(st.sampled_from(MODELS))
    options = data.draw(layout_options(model))
    replicas = options["dp_replicate"] * options["dp_shard"]
    count = replicas * options["pp"] * options["tp"] * options["cp"]
    where = placement(data.draw(st.sampled_from(["h100", "rtx-4090"])), count)
    batch = replicas * options["num_microbatches"] + data.draw(st.sampled_from([0, 0, 1]))
    compute = with_framework_timing(DEFAULT_COMPUTE, load_framework(options["framework"]), where.device(0))
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(PartitionedModel, "folded", property(lambda self: self))
            expected = asdict(CostModel.of(Parallel(**options)).step_cost(workload(model), where, batch, compute))
    except StrategyError:
        assume(False)
    actual = asdict(CostModel.of(Parallel(**options)).step_cost(workload(model), where, batch, compute))
    for name in TIMES:
        assert actual.pop(name) == pytest.approx(expected.pop(name), rel=1e-10, abs=1e-10), name
    for sent, expected_sent in zip(actual.pop("sent"), expected.pop("sent"), strict=True):
        assert sent == pytest.approx(expected_sent, rel=1e-12)
    assert actual == expected


@pytest.mark.extended
@examples(80)
@given(st.data())
def test_folding_changes_no_time_traffic_or_memory(data):
    check_random_layout(data)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@examples(800)
@given(st.data())
def test_folding_changes_nothing_in_many_more_layouts(data):
    check_random_layout(data)


def count_nodes(graph):
    return sum(count_nodes(node) if isinstance(node, Subgraph) else 1 for node in graph.nodes)


def test_size_of_a_folded_graph_does_not_depend_on_the_depth():
    layout = Parallel(dp_shard=8).layout(8)
    shallow = partition_workload(workload("llama3-8b"), layout, EAGER)
    deep = partition_workload(workload("llama3-70b"), layout, EAGER)
    sizes = [count_nodes(build_step_graph(model, 0, 1).nodes) for model in (shallow.folded, deep.folded, deep)]
    assert sizes[0] == sizes[1] < sizes[2] / 10
