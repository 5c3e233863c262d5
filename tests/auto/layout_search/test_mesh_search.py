"""The search for a parallel layout, against exhaustive enumeration and on models that need each mesh axis."""

from dataclasses import replace
from itertools import product

import pytest

from geartrain.auto.layout_search.mesh_search import MeshSearch
from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.auto.layout_search.request import LayoutRequest
from geartrain.auto.layout_search.space import LAYOUTS_BY_FRAMEWORK, CandidateLayout
from geartrain.core.framework import parse_framework
from geartrain.simulator.cluster import typical_cluster
from geartrain.simulator.models.workloads import get_workload

LLAMA = "llama3-8b:num_layers=8,seq_len=4096"


def make_predictor(model, gpu, ranks):
    return LayoutPredictor(LayoutRequest(workload=get_workload(model), cluster=typical_cluster(gpu, ranks)))


def all_layouts(ranks, batch):
    for tp, cp, pp, dp_shard, count in product((1, 2, 4, 8), repeat=5):
        dp = ranks // (tp * cp * pp)
        if dp_shard > dp or not pp <= count <= batch // dp:
            continue
        variants = [{"sharding": name} for name in ("zero3", "zero3_no_reshard", "zero2", "zero1")]
        if pp > 1 or dp_shard * cp == 1:
            variants = (
                [{}, {"schedule": "zero_bubble"}, {"schedule": "interleaved", "virtual_stages": 2}] if pp > 1 else [{}]
            )
        mesh = {"ranks": ranks, "batch": batch, "tp": tp, "cp": cp, "pp": pp, "dp_shard": dp_shard}
        for options, mode in product(variants, ("none", "selective", "full")):
            yield CandidateLayout(
                **mesh, **options, sequence_parallel=tp > 1, num_microbatches=count, activation_checkpoint=mode
            )


@pytest.mark.slow
@pytest.mark.parametrize("gpu", ["a100-40gb", "rtx-4090"])
def test_search_is_close_to_exhaustive_optimum(gpu):
    predict = make_predictor(LLAMA, gpu, 4)
    best = MeshSearch(predict, 4, 8).run()[0]
    steps = [predict(layout.to_parallel_strategy(), 4, 8) for layout in all_layouts(4, 8)]
    assert len(steps) > 250
    fastest = min(step.step_time for step in steps if step and step.verdict == "fits")
    assert best.prediction.step_time <= 1.02 * fastest


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [128, 1024])
def test_large_megatron_job_is_close_to_the_best_of_a_grid(ranks):
    """Memory is so short here that lowering one degree pays only if another is raised at the same time."""
    request = replace(
        make_predictor("llama3-70b", "h100", ranks).request,
        framework=parse_framework("megatron"),
        layout_space=LAYOUTS_BY_FRAMEWORK["megatron"],
    )
    predict, batch, steps = LayoutPredictor(request), ranks, []
    best = MeshSearch(predict, ranks, batch).run()[0]
    for tp, cp, pp, chunks in product((2, 4, 8), (1, 2, 4), (2, 4, 8), (1, 2, 5)):
        if dp := ranks // (tp * cp * pp):
            mesh = CandidateLayout(ranks=ranks, batch=batch, tp=tp, cp=cp, pp=pp, dp_shard=dp, sequence_parallel=True)
            schedule = {"schedule": "interleaved", "virtual_stages": chunks} if chunks > 1 else {}
            layout = replace(mesh, sharding="zero1", num_microbatches=batch // dp, **schedule)
            steps.append(predict(layout.to_parallel_strategy(), ranks, batch))
    fastest = min(step.step_time for step in steps if step and step.verdict == "fits")
    assert best.prediction.step_time <= 1.02 * fastest


def test_one_long_sequence_is_split_by_context_parallelism():
    best = MeshSearch(make_predictor(LLAMA, "h100", 16), 16, 1).run()[0]
    assert best.layout.cp > 1 and best.layout.dp == 1


@pytest.mark.extended
def test_large_experts_stay_in_place_and_tokens_move():
    best = MeshSearch(make_predictor("mixtral-8x7b:num_layers=2,seq_len=1024", "h100", 8), 8, 8).run()[0]
    assert best.layout.ep > 1


@pytest.mark.parametrize(("dp_shard", "sharding"), [(4, "zero3_no_reshard"), (2, "zero2"), (4, "zero1")])
def test_named_strategy_is_the_same_layout(dp_shard, sharding):
    layout = CandidateLayout(ranks=4, batch=8, dp_shard=dp_shard, sharding=sharding, num_microbatches=2)
    predict = make_predictor(LLAMA, "h100", 4)
    named, general = predict(layout.to_preset_strategy(), 4, 8), predict(layout.to_parallel_strategy(), 4, 8)
    assert named.spec.strategy.name != "parallel"
    assert (named.step_time, named.memory) == (general.step_time, general.memory)


@pytest.mark.parametrize("mode", ["none", "full"])
def test_unsharded_layout_is_named_ddp(mode):
    layout = CandidateLayout(ranks=4, batch=8, num_microbatches=2, activation_checkpoint=mode)
    predict = make_predictor(LLAMA, "h100", 4)
    named, general = predict(layout.to_preset_strategy(), 4, 8), predict(layout.to_parallel_strategy(), 4, 8)
    assert named.spec.strategy.name == "ddp"
    assert named.step_time == pytest.approx(general.step_time, rel=1e-3)  # `parallel` also all-reduces its loss
    assert named.peak_memory.required == pytest.approx(general.peak_memory.required, rel=0.01)
