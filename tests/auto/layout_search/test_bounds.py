"""Lower bounds never exceed the prediction, so pruning by them never changes what the search finds."""

from dataclasses import replace
from functools import cache
from unittest.mock import Mock

import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from geartrain.auto.layout_search.bounds import LayoutBounds
from geartrain.auto.layout_search.mesh_search import MeshSearch
from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.auto.layout_search.request import LayoutRequest
from geartrain.auto.layout_search.space import (
    LAYOUTS_BY_FRAMEWORK,
    CandidateLayout,
    LayoutSearchSpace,
)
from geartrain.common.divisors import divisors
from geartrain.core.framework import parse_framework
from geartrain.simulator.cluster import load_cluster, typical_cluster
from geartrain.simulator.models.workloads import get_workload

LLAMA = "llama3-8b:num_layers=8,seq_len=4096"
MODELS = (LLAMA, "llama3-8b:tuning=lora", "gpt2", "mixtral-8x7b", "resnet50")
FRAMEWORKS = (None, None, "megatron", "deepspeed", "torchtitan", "transformers", "nanotron")
GPUS = ("h100", "a100-40gb", "rtx-4090")
MACHINES = (*GPUS, "ethernet-10g", "dtfm-two-sites")
VERDICTS = ("fits", "tight", "does not fit")

pytestmark = pytest.mark.filterwarnings("ignore:device .* gives no compute rate")  # the V100 has no bf16
workload = cache(get_workload)


@cache
def cluster(machine, count):
    """Parsing a cluster takes longer than a prediction, and only the same object shares its routes."""
    return typical_cluster(machine, count) if machine in GPUS else load_cluster(machine)


def examples(count):
    return settings(max_examples=count, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))


@st.composite
def jobs(draw, models=MODELS, ranks=(1, 2, 4, 8, 12, 16, 32), local_batches=(1, 2, 3, 4, 8, 16)):
    machine = draw(st.sampled_from(MACHINES))
    framework = draw(st.sampled_from(FRAMEWORKS))
    count = draw(st.sampled_from(ranks))
    request = LayoutRequest(
        workload=workload(draw(st.sampled_from(models))),
        cluster=cluster(machine, count),
        framework=None if framework is None else parse_framework(framework),
        layout_space=LAYOUTS_BY_FRAMEWORK.get(framework, LayoutSearchSpace()),
    )
    return request, count, count * draw(st.sampled_from(local_batches)) + draw(st.sampled_from([0, 0, 0, 1]))


@st.composite
def layouts(draw, request, ranks, batch):
    def divisor(number, limit=None, minimum=1):
        choices = [value for value in divisors(number, limit) if value >= minimum]
        assume(choices)
        return draw(st.sampled_from(choices))

    is_transformer = bool(request.workload.sequence_blocks)
    pp = divisor(ranks, 4)
    tp = divisor(ranks // pp, 4 if is_transformer else 1)
    cp = divisor(ranks // pp // tp, 2 if is_transformer else 1)
    dp = ranks // (pp * tp * cp)
    dp_shard = divisor(dp)
    count = divisor(batch // dp, minimum=pp)
    schedule = draw(st.sampled_from(["1f1b", "interleaved", "zero_bubble"])) if pp > 1 else "1f1b"
    return CandidateLayout(
        ranks=ranks,
        batch=batch,
        pp=pp,
        tp=tp,
        cp=cp,
        dp_shard=dp_shard,
        ep=divisor(dp_shard, 8 if "mixtral" in request.workload.name else 1),
        sharding=draw(st.sampled_from(request.layout_space.shardings)),
        sequence_parallel=tp > 1,
        num_microbatches=count,
        activation_checkpoint=draw(st.sampled_from(["none", "selective", "full"])),
        schedule=schedule,
        virtual_stages=2 if schedule == "interleaved" else 1,
        pipeline_rounds=divisor(count // pp) if pp > 1 and count % pp == 0 else 1,
        cpu_offload=draw(st.sampled_from([False, False, False, True])),
    )


def check_random_layout(data):
    request, ranks, batch = data.draw(jobs())
    layout = data.draw(layouts(request, ranks, batch))
    prediction = LayoutPredictor(request)(layout.to_parallel_strategy(), layout.ranks, layout.batch)
    assume(prediction)
    check_bounds(request, layout, prediction)


def check_bounds(request, layout, prediction):
    bounds = LayoutBounds(request, layout)
    assert max(bounds.rough_step_time(layout), bounds.step_time(layout)) <= prediction.step_time
    assert bounds.memory(layout)[0].required <= prediction.peak_memory.required
    assert VERDICTS.index(bounds.verdict(layout)) <= VERDICTS.index(prediction.verdict)


def check_search(request, ranks, batch):
    def search(prunes):
        found = MeshSearch(LayoutPredictor(replace(request, prunes=prunes)), ranks, batch).run(4)
        return [(candidate.layout, candidate.prediction.step_time) for candidate in found]

    assert search(prunes=True) == search(prunes=False)


@pytest.mark.extended
@examples(80)
@given(st.data())
def test_bounds_do_not_exceed_the_prediction(data):
    check_random_layout(data)


@pytest.mark.extended
@examples(5)
@given(jobs(models=(LLAMA, "gpt2"), ranks=(2, 4), local_batches=(1, 2, 4)))
def test_pruning_changes_neither_the_winner_nor_the_alternatives(job):
    check_search(*job)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@examples(600)
@given(st.data())
def test_bounds_do_not_exceed_many_more_predictions(data):
    check_random_layout(data)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@examples(20)
@given(jobs(models=(LLAMA, "gpt2", "mixtral-8x7b:num_layers=4", "resnet50"), ranks=(2, 4, 8, 12)))
def test_pruning_changes_nothing_in_larger_searches(job):
    """Without pruning, one search for a deep model on 32 devices takes minutes."""
    check_search(*job)


@pytest.mark.extended
def test_most_layouts_are_not_predicted():
    """A bound of 0 would pass all other tests."""
    counts = {}
    for prunes in (True, False):
        request = LayoutRequest(workload=workload(LLAMA), cluster=typical_cluster("a100-40gb", 4), prunes=prunes)
        predictor = LayoutPredictor(request)
        predictor.predict_layout = Mock(wraps=predictor.predict_layout)
        MeshSearch(predictor, 4, 4).run()
        counts[prunes] = predictor.predict_layout.call_count
    assert counts[True] < counts[False] / 2


def test_bound_keeps_parameters_on_the_device_if_deepspeed_does():
    request = LayoutRequest(
        workload=workload(LLAMA), cluster=typical_cluster("h100", 1), framework=parse_framework("deepspeed")
    )
    layout = CandidateLayout(ranks=1, batch=8, num_microbatches=8, sharding="zero1", cpu_offload=True)
    check_bounds(request, layout, LayoutPredictor(request)(layout.to_parallel_strategy(), 1, 8))
