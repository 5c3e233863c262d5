"""Tests of simulated training on nodes that die, leave and join."""

import math

import pytest

from geartrain.common.errors import RankFailed
from geartrain.simulator.cluster import InjectedFault, RecoveryTimes, load_cluster
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from geartrain.training.early_stopping import StoppingTargets
from geartrain.training.trace.time_breakdown import compute_run_time_breakdown
from geartrain.training.trainer import Trainer
from tests.conformance.tasks import CurveFitTask
from tests.raising import raises_with

CLUSTER = load_cluster("ethernet-10g")
DETECT = 1e-3
RESTART = 2e-3
STEPS = 24
RESTARTING = "peer_to_peer"


def run(text, *events, workers=3, steps=STEPS, targets=None, task=None):
    recovery = RecoveryTimes(detect=DETECT, restart=RESTART)
    cluster = CLUSTER.model_copy(update={"events": events, "recovery": recovery})
    main = Trainer(strategy=parse(text), task=task or CurveFitTask(), steps=steps, batch=12, targets=targets)
    return SimulatedEngine(Roofline()).run(main, cluster, workers=workers, services=main.services(workers))


def time_into_run(text, share=0.6, workers=3):
    """Return the time at fraction `share` of a fault-free run."""
    return share * max(log.steps[-1].end for log in run(text, workers=workers).logs[:workers])


@pytest.mark.extended
def test_restart_resumes_from_checkpoint_with_identical_losses():
    """The node returns before the restart, so only the timing differs."""
    without_faults = run(RESTARTING)
    when = time_into_run(RESTARTING)
    record = run(RESTARTING, InjectedFault(at=when, node=1, action="dies for 1 ms"))
    assert [result.losses for result in record.results] == [result.losses for result in without_faults.results]
    (restart,) = record.restarts
    assert (restart.step, restart.workers, restart.why) == (10, 3, "node-1 died")
    assert restart.resumed - restart.time == pytest.approx(DETECT + RESTART)
    assert restart.lost_work > 0
    ends = [max(log.end for log in one.logs) for one in (without_faults, record)]
    assert ends[1] - ends[0] == pytest.approx(restart.lost_work + DETECT + RESTART, rel=1e-3)
    assert len(compute_run_time_breakdown(record).finished_steps()) == STEPS


@pytest.mark.extended
@pytest.mark.parametrize("codec", ["none", "int8", "low_rank"])
def test_ddp_repeats_its_exchange_among_the_remaining_members(codec):
    text = f"ddp:codec={codec},bucket_size=64B"
    when = time_into_run(text)
    record = run(text, InjectedFault(at=when, node=1, action="dies"))
    assert not record.restarts
    first, lost, last = record.results
    assert lost.final_loss is None and len(first.losses) == len(last.losses) == STEPS


def test_failure_before_first_checkpoint_restarts_from_step_zero():
    when = time_into_run(RESTARTING, 0.2)
    record = run(RESTARTING, InjectedFault(at=when, node=1, action="dies"))
    (restart,) = record.restarts
    assert (restart.step, restart.workers, restart.lost_work) == (0, 2, pytest.approx(when))
    assert len(compute_run_time_breakdown(record).finished_steps()) == STEPS


def test_non_resizable_strategy_waits_for_node():
    when = time_into_run("single", workers=1)
    record = run("single", InjectedFault(at=when, node=0, action="dies for 50 ms"), workers=1)
    (restart,) = record.restarts
    assert restart.resumed == pytest.approx(when + 0.05 + RESTART)
    with pytest.raises(RankFailed, match=r"node-0 .*come back"):
        run("single", InjectedFault(at=when, node=0, action="dies"), workers=1)


@pytest.mark.parametrize("does", ["leaves", "joins"])
def test_graceful_leave_or_join_loses_no_work(does):
    record = run(RESTARTING, InjectedFault(at=time_into_run(RESTARTING, 0.3), node=2, action=does))
    (restart,) = record.restarts
    assert restart.lost_work == 0 and restart.workers == (2 if does == "leaves" else 3)
    assert len(compute_run_time_breakdown(record).finished_steps()) == STEPS


@pytest.mark.extended
@pytest.mark.parametrize(
    "text",
    [
        "async_sgd",
        "apam",
        "adpsgd",
        "ddp",
        "local_sgd",
        "cocod_sgd",
        "dasgd",
        "diloco:period=5",
        "streaming_diloco:period=6,fragments=2,delay=2",
        "sparta:density=0.2",
    ],
)
@pytest.mark.parametrize("node", [0, 2])
def test_fault_tolerant_strategy_continues_without_restart(text, node):
    record = run(text, InjectedFault(at=time_into_run(text, 0.3), node=node, action="dies"))
    assert not record.restarts and list(record.lost) == [node]
    left = [result for rank, result in enumerate(record.results[:3]) if rank != node]
    assert record.results[node] is None or record.results[node].final_loss is None
    assert all(len(result.losses) == STEPS and math.isfinite(result.final_loss) for result in left)


@pytest.mark.extended
@pytest.mark.parametrize("text", ["async_sgd", "adpsgd"])
def test_the_next_worker_evaluates_when_the_first_one_is_lost(text):
    event = InjectedFault(at=time_into_run(text, 0.3), node=0, action="dies")
    record = run(text, event, task=Digits(), targets=StoppingTargets(evaluate_every=STEPS))
    assert record.results[1].metrics["accuracy"] > 0 and not record.results[2].metrics


@pytest.mark.extended
@pytest.mark.parametrize("text", ["async_sgd", "adpsgd"])
def test_returning_worker_receives_peer_state(text):
    when = time_into_run(text, 0.2)
    event = InjectedFault(at=when, node=1, action=f"dies for {when!r} s")
    record = run(text, event, steps=4 * STEPS)
    (restart,) = record.restarts
    assert (restart.workers, restart.lost_work, restart.why) == (3, 0, "node-1 joined")
    assert 0 < restart.resumed - restart.time < RESTART  # a message with the state, no restart
    assert len(compute_run_time_breakdown(record).finished_steps()) == 4 * STEPS
    assert record.results[1] is not None


@pytest.mark.extended
def test_repeated_failures_before_checkpoint_raise():
    with pytest.raises(RankFailed, match="times from step 0"):
        run(RESTARTING, InjectedFault(every=time_into_run(RESTARTING, 0.05), node="all", action="dies for 1 us"))


def test_node_failure_without_checkpoints_raises():
    cluster = CLUSTER.model_copy(update={"events": (InjectedFault(at=0.5, node=1, action="dies"),)})
    with raises_with(RankFailed, match="node-1.* dies .*500 ms", rank=1):
        SimulatedEngine().run(lambda ctx: ctx.clock.sleep(1.0), cluster, workers=2)


def test_worker_joins_diloco_after_an_outer_step():
    text = "diloco:period=10"
    record = run(text, InjectedFault(at=1e-9, node=2, action="joins"))
    assert not record.restarts
    assert [loss is not None for loss in record.results[2].losses] == [step >= 10 for step in range(STEPS)]
