"""Tests of pipelines on `torch.distributed.pipelining`: losses, time, traffic and memory."""

import pytest

import geartrain as gt
from geartrain.common.errors import NonFiniteLossError, StrategyError
from geartrain.compare.conformance.claims import Claims
from geartrain.core.trace.step_times import mean_step_statistics
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.runs.run import Run
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.strategies.model_parallel.layout.pipeline_actions import actions_by_stage, choose_num_microbatches
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER, StepRunner, run, train
from tests.strategies.model_parallel.pipelines import (
    DeepMLPTask,
    PairedLinearTask,
    TiedWeightsTask,
    with_infinite_target,
)
from tests.strategies.model_parallel.test_tensor_parallel import model
from tests.tiers import slow

SCHEDULES = {
    "gpipe": "pipeline:pp=2,schedule=gpipe",
    "1f1b": "pipeline:pp=2",
    "interleaved": "pipeline:pp=2,schedule=interleaved,virtual_stages=2",
    "zero_bubble": "pipeline:pp=2,schedule=zero_bubble",
}


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_losses_match_synchronous(schedule):
    """Two pipelines of two stages, in float64."""
    piped = train(SIMULATED, parse(SCHEDULES[schedule]), DeepMLPTask(), 4, steps=3, batch=16)
    plain = train(SIMULATED, parse("ddp"), DeepMLPTask(), 1, steps=3, batch=16)
    for worker in range(4):  # every stage reports the global loss
        assert piped[worker]["losses"] == pytest.approx(plain[0]["losses"], rel=1e-6)


@pytest.mark.extended
@pytest.mark.parametrize("text", [slow("pipeline:pp=2,tp=2"), "pipeline:tp=2,schedule=zero_bubble"])
def test_pipeline_with_tp_matches_single_process_losses(text):
    shared, plain = (
        train(SIMULATED, parse(one), PairedLinearTask(), n, steps=2, batch=16) for one, n in ((text, 4), ("single", 1))
    )
    for worker in range(4):
        assert shared[worker]["losses"] == pytest.approx(plain[0]["losses"], rel=1e-6)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("shard", "text"),
    [
        ("true", SCHEDULES["1f1b"]),
        slow("true", SCHEDULES["zero_bubble"]),
        slow("false", SCHEDULES["1f1b"]),
        ("false", SCHEDULES["zero_bubble"]),
    ],
)
def test_tied_weights_across_stages_match_synchronous_losses(text, shard):
    """Each has a copy of it, and all copies stay equal."""
    piped = train(SIMULATED, parse(f"{text},fsdp={shard}"), TiedWeightsTask(width=3), 4, steps=3, batch=16)
    plain = train(SIMULATED, parse("ddp"), TiedWeightsTask(width=3), 1, steps=3, batch=16)
    for worker in range(4):
        assert piped[worker]["losses"] == pytest.approx(plain[0]["losses"], rel=1e-6)


COST_CASES = [
    *(("llama", text) for text in SCHEDULES.values()),
    ("llama", "pipeline:pp=2,tp=2"),
    ("llama", "pipeline:pp=1,tp=2"),
    ("gpt2", "pipeline:pp=2,fsdp=true,schedule=interleaved,virtual_stages=2"),
    ("gpt2", "pipeline:pp=2"),
]


@pytest.mark.extended
@pytest.mark.parametrize(("name", "text"), COST_CASES)
def test_cost_model_matches_simulation(name, text):
    run = Run(workload=model(name), cluster="ethernet-10g", workers=4, strategy=text, batch=32)
    closed, simulated = run.predict(), run.predict(simulate=True)
    assert closed.step_time == pytest.approx(simulated.step_time, rel=0.03)
    assert closed.bytes_per_rank == simulated.bytes_per_rank
    assert closed.messages_per_rank == simulated.messages_per_rank


@pytest.mark.extended
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_meta_run_matches_pytorch_schedule_time_and_traffic(schedule):
    """The first step is excluded. On meta tensors, a stage does not wait for its sends to complete."""
    found = []
    for meta in (False, True):
        main = StepRunner(parse(SCHEDULES[schedule]), DeepMLPTask(depth=8), steps=3, batch=16)
        step = mean_step_statistics(compute_run_time_breakdown(run(SimulatedEngine(), main, 2, meta=meta)))
        found.append((step.step_time, step.bytes_sent, step.messages))
    (real, sent, messages), (shapes, also_sent, also_messages) = found
    assert (sent, messages) == (also_sent, also_messages)
    assert shapes == pytest.approx(real, rel=0.25)


def test_zero_bubble_has_smaller_bubble_than_1f1b():
    """Weight gradients, half of backward, fill the time in which a stage would wait."""
    workload, place = task_workload(DeepMLPTask(depth=8, width=512)), Placement(CLUSTER, 4)
    plain, filled = (
        CostModel.of(parse(f"pipeline:schedule={name}")).step_cost(workload, place, 8192)
        for name in ("1f1b", "zero_bubble")
    )
    assert filled.bubble < 0.8 * plain.bubble
    assert filled.compute == pytest.approx(plain.compute, rel=0.01)
    assert [action.kind for action in actions_by_stage("zero_bubble", 3, 3, 3)[2]] == [
        "F",
        "I",
        "F",
        "I",
        "F",
        "I",
        "W",
        "W",
        "W",
    ]


def test_stage_memory_covers_only_its_blocks():
    workload = task_workload(DeepMLPTask(depth=8, width=64))
    whole, staged = (
        CostModel.of(parse(text)).step_cost(workload, Placement(CLUSTER, workers), 64).memory
        for text, workers in (("single", 1), ("pipeline:schedule=gpipe", 4))
    )
    assert staged["parameters"] == pytest.approx(whole["parameters"] / 4, rel=0.35)
    early = CostModel.of(parse("pipeline")).step_cost(workload, Placement(CLUSTER, 4), 64).memory
    assert early["activations"] < staged["activations"]  # fewer micro-batches are in flight


def test_nonfinite_loss_stops_all_stages():
    task, ends = with_infinite_target(DeepMLPTask(), 20), {}
    main = Trainer(strategy=parse("pipeline:pp=2"), task=task, steps=5, batch=12)
    main = Trainer(
        strategy=resolve_with_costs(main.strategy, task_workload(task), Placement(CLUSTER, 2), 12),
        task=task,
        steps=5,
        batch=12,
    )

    def each(ctx):
        with pytest.raises(NonFiniteLossError) as caught:
            main(ctx)
        ends[ctx.rank] = caught.value.step

    SIMULATED.run(each, CLUSTER, workers=2)
    assert ends[0] == ends[1]


@pytest.mark.extended
def test_invalid_layout_raises():
    with pytest.raises(StrategyError, match=r"pp=4\b.*\b6"):
        parse("pipeline:pp=4").roles(6)
    with pytest.raises(StrategyError, match=r"virtual_stages=2.*schedule=1f1b"):
        parse("pipeline:virtual_stages=2")
    with pytest.raises(StrategyError, match=r"t5-small.*\b6 block"):
        Run(workload="t5-small", cluster="ethernet-10g", workers=16, strategy="pipeline:pp=16").predict()
    with pytest.raises(StrategyError, match=r"multiple of 4"):
        choose_num_microbatches("interleaved", 4, [6], 8)


@pytest.mark.parametrize(("replicate", "matches"), [(gt.DiLoCo(), False), (gt.LocalSGD(), True)])
def test_layout_matches_single_process_only_if_its_replicate_strategy_does(replicate, matches):
    assert Claims.of(gt.Parallel(dp_replicate=2, replicate=replicate)).matches_single_process == matches
