"""Ranks that share a host's memory: what passes the caches takes longer, whoever prices it."""

from dataclasses import replace

import pytest

from geartrain.analysis.predict.closed import predict
from geartrain.analysis.predict.question import Question
from geartrain.analysis.predict.simulated import simulate
from geartrain.models import get_workload
from geartrain.perf.cluster import load_cluster
from geartrain.perf.cluster.measured import Measurements, Sharing
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ROOFLINE, Constant, Work
from geartrain.perf.compute.contention import contention
from geartrain.strategies import parse

MiB = 1 << 20
SHARING = Sharing(ranks=2, slowdown=1.25, memory_slowdown=2.5, cache=32 * MiB)


def place(sharing=SHARING, ranks=2):
    measured = Measurements(ranks=2, backend="gloo", contention=(sharing,))
    return Placement(load_cluster("ethernet-10g").model_copy(update={"measured": measured}), ranks)


@pytest.mark.parametrize(
    ("work", "factor"),
    [
        (Work("aten.add.Tensor", 0.0, 17.0 * MiB), 2.0),
        (Work("aten.add.Tensor", 0.0, 15.0 * MiB), 1.0),  # fits into half of the cache
        (Work("copy", 0.0, 30.0 * MiB, num_kernels=2), 1.0),
        (Work("aten.mm.default", 1e9, 64.0 * MiB), 1.0),
    ],
)
def test_what_takes_longer(work, factor):
    model, device = Constant(1.0), place().device(0)
    assert contention(model, place()).seconds(work, device) == factor * model.seconds(work, device)


def test_of_a_run_of_kernels_only_those_that_pass_the_caches():
    parts = (Work("aten.add.Tensor", 0.0, 64.0 * MiB), Work("aten.add.Tensor", 0.0, 1.0 * MiB))
    whole = Work("update", 0.0, 65.0 * MiB, num_kernels=2, parts=parts)
    assert contention(Constant(1.0), place()).seconds(whole, place().device(0)) == 3.0


def test_without_sharing_the_model_is_the_same():
    assert contention(ROOFLINE, place(ranks=1)) is ROOFLINE
    assert contention(ROOFLINE, place(Sharing(ranks=2, slowdown=1.5))) is ROOFLINE
    assert str(contention(ROOFLINE, place())) == str(ROOFLINE)


def test_closed_form_and_simulation_agree_on_it():
    question = Question(
        workload=get_workload("resnet18"), cluster=place().cluster, strategy=parse("synchronous"), ranks=2, batch=64
    )
    calm = place(SHARING.model_copy(update={"memory_slowdown": 1.0})).cluster
    closed, simulated, before = (
        predict(question).step_time,
        simulate(question).step_time,
        simulate(replace(question, cluster=calm)).step_time,
    )
    assert closed == pytest.approx(simulated, rel=0.02)
    assert simulated > 1.05 * before
