"""Pipelines on `torch.distributed.pipelining`: the losses of one process, and times, bytes and memory of stages."""

import pytest

from geartrain.api.run import Run
from geartrain.common.errors import NotFinite, StrategyError
from geartrain.distributed.parallel.schedule_actions import micro_batches_for, rows
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tracing.tracer import task_workload
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.trace.means import mean_step
from geartrain.perf.trace.split import split
from geartrain.strategies import parse
from geartrain.training.trainer import Training
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER, Steps, run, train
from tests.distributed.parallel.pipelines import Deep, Paired, Tied, poisoned
from tests.strategies.model_parallel.test_tensor_parallel import model

SCHEDULES = {
    "gpipe": "pipeline:pp=2,schedule=gpipe",
    "1f1b": "pipeline:pp=2",
    "interleaved": "pipeline:pp=2,schedule=interleaved,virtual_stages=2",
    "zero_bubble": "pipeline:pp=2,schedule=zero_bubble",
}


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_the_losses_of_one_process(schedule):
    """Two pipelines of two stages, in float64."""
    piped = train(SIMULATED, parse(SCHEDULES[schedule]), Deep(), 4, steps=3, batch=16)
    plain = train(SIMULATED, parse("synchronous"), Deep(), 2, steps=3, batch=16)
    for worker in range(4):  # the copies of a stage are neighbours; told in float32
        assert piped[worker]["losses"] == pytest.approx(plain[worker % 2]["losses"], rel=1e-6)


@pytest.mark.parametrize("text", ["pipeline:pp=2,tp=2", "pipeline:tp=2,schedule=zero_bubble"])
def test_neighbours_that_share_the_maps_of_a_stage_have_the_losses_of_one_process(text):
    shared, plain = (
        train(SIMULATED, parse(one), Paired(), n, steps=2, batch=16) for one, n in ((text, 4), ("single", 1))
    )
    for worker in range(4):
        assert shared[worker]["losses"] == pytest.approx(plain[0]["losses"], rel=1e-6)


@pytest.mark.parametrize("text", [SCHEDULES["1f1b"], SCHEDULES["zero_bubble"]])
@pytest.mark.parametrize("shard", ["true", "false"])
def test_stages_that_share_a_parameter_have_the_losses_of_one_process(text, shard):
    """Each has a copy of it, and all copies stay equal."""
    piped = train(SIMULATED, parse(f"{text},fsdp={shard}"), Tied(width=3), 4, steps=3, batch=16)
    plain = train(SIMULATED, parse("synchronous"), Tied(width=3), 2, steps=3, batch=16)
    for worker in range(4):
        assert piped[worker]["losses"] == pytest.approx(plain[worker % 2]["losses"], rel=1e-6)


CLOSED = [
    *(("llama", text) for text in SCHEDULES.values()),
    ("llama", "pipeline:pp=2,tp=2"),
    ("llama", "pipeline:pp=1,tp=2"),
    ("gpt2", "pipeline:pp=2,fsdp=true,schedule=interleaved,virtual_stages=2"),
    ("gpt2", "pipeline:pp=2"),
]


@pytest.mark.parametrize(("name", "text"), CLOSED)
def test_the_closed_form_is_the_simulation(name, text):
    run = Run(workload=model(name), cluster="ethernet-10g", workers=4, strategy=text, batch=32)
    closed, simulated = run.predict(), run.predict(simulate=True)
    assert closed.step_time == pytest.approx(simulated.step_time, rel=0.03)
    assert closed.bytes_per_rank == simulated.bytes_per_rank
    assert closed.messages_per_rank == simulated.messages_per_rank


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_shapes_take_the_time_and_bytes_of_pytorchs_own_schedule(schedule):
    """After the first step; on shapes a stage does not wait until what it sent has left."""
    found = []
    for meta in (False, True):
        main = Steps(parse(SCHEDULES[schedule]), Deep(depth=8), steps=3, batch=16)
        step = mean_step(split(run(SimulatedEngine(), main, 2, meta=meta)))
        found.append((step.step_time, step.bytes_sent, step.messages))
    (real, sent, messages), (shapes, also_sent, also_messages) = found
    assert (sent, messages) == (also_sent, also_messages)
    assert shapes == pytest.approx(real, rel=0.25)


def test_zero_bubble_fills_what_1f1b_leaves():
    """Half of the work of backward is there for a stage that would wait."""
    workload, place = task_workload(Deep(depth=8, width=512)), Placement(CLUSTER, 4)
    plain, filled = (parse(f"pipeline:schedule={name}").cost(workload, place, 8192) for name in ("1f1b", "zero_bubble"))
    assert filled.bubble < 0.8 * plain.bubble
    assert filled.compute == pytest.approx(plain.compute, rel=0.01)
    assert [action.kind for action in rows("zero_bubble", 3, 3, 3)[2]] == ["F", "I", "F", "I", "F", "I", "W", "W", "W"]


def test_a_stage_has_its_part_of_the_model():
    workload = task_workload(Deep(depth=8, width=64))
    whole, staged = (
        parse(text).cost(workload, Placement(CLUSTER, workers), 64).memory
        for text, workers in (("single", 1), ("pipeline:schedule=gpipe", 4))
    )
    assert staged["parameters"] == pytest.approx(whole["parameters"] / 4, rel=0.35)
    early = parse("pipeline").cost(workload, Placement(CLUSTER, 4), 64).memory
    assert early["activations"] < staged["activations"]  # fewer micro-batches are under way


def test_a_loss_that_is_not_finite_stops_all_stages():
    task, ends = poisoned(Deep(), 20), {}
    main = Training(strategy=parse("pipeline:pp=2"), task=task, steps=5, batch=12)
    main = Training(
        strategy=main.strategy.planned(task_workload(task), Placement(CLUSTER, 2), 12), task=task, steps=5, batch=12
    )

    def each(ctx):
        with pytest.raises(NotFinite) as caught:
            main(ctx)
        ends[ctx.rank] = caught.value.step

    SIMULATED.run(each, CLUSTER, workers=2)
    assert ends[0] == ends[1]


def test_what_cannot_be_cut():
    with pytest.raises(StrategyError, match="6 workers make no whole pipelines of pp=4"):
        parse("pipeline:pp=4").roles(6)
    with pytest.raises(StrategyError, match="virtual_stages=2 with schedule=1f1b"):
        parse("pipeline:virtual_stages=2")
    with pytest.raises(StrategyError, match="write it like 5"):
        parse("pipeline:blocks_per_stage=2-2")
    with pytest.raises(StrategyError, match=r"t5-small has 3 part\(s\) between which one tensor is handed on"):
        Run(workload="t5-small", cluster="ethernet-10g", workers=16, strategy="pipeline:pp=16").predict()
    with pytest.raises(StrategyError, match=r"needs a multiple of 4 equal micro-batches"):
        micro_batches_for("interleaved", 4, [6], 8)
