"""Tests of simulated training on nodes that die, leave and join."""

import functools
import math

import pytest

import geartrain as gt
from geartrain.checkpoint.files import latest_checkpoint
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.common.errors import ConfigurationError, RankFailed
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.simulator.cluster import InjectedFault, RecoveryTimes, load_cluster
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.early_stopping import StoppingTargets
from geartrain.trainer.loop.trainer import Trainer
from geartrain.trainer.run.measurements import global_losses
from tests.conformance.tasks import CurveFitTask
from tests.raising import raises_with
from tests.tiers import matrix_case, slow

CLUSTER = load_cluster("ethernet-10g")
DETECT = 1e-3
STEPS = 24


def faulty_cluster(*events):
    return CLUSTER.model_copy(update={"events": events, "recovery": RecoveryTimes(detect=DETECT)})


def run(text, *events, workers=3, task=None, **options):
    cluster = faulty_cluster(*events)
    main = Trainer(strategy=parse(text), task=task or CurveFitTask(), steps=STEPS, batch=12, **options)
    return SimulatedEngine(Roofline()).run(main, cluster, workers=workers, services=main.services(workers))


@functools.cache
def fault_free_time(text, workers):
    return max(log.steps[-1].end for log in run(text, workers=workers).logs[:workers])


def time_into_run(text, share=0.6, workers=3):
    """Return the time at fraction `share` of a fault-free run."""
    return share * fault_free_time(text, workers)


@pytest.mark.extended
@pytest.mark.parametrize("codec", [slow("none"), "int8", "low_rank"])
def test_ddp_repeats_its_exchange_among_the_remaining_members(codec):
    text = f"ddp:codec={codec},bucket_size=64B"
    when = time_into_run(text)
    record = run(text, InjectedFault(at=when, node=1, action="dies"))
    first, lost, last = record.results
    assert lost.final_loss is None and len(first.losses) == len(last.losses) == STEPS


@pytest.mark.parametrize("action", ["dies", "dies for 1 us", "leaves"])
@pytest.mark.parametrize("share", [0.0, 0.5])
def test_losing_a_node_ends_a_run_that_is_not_fault_tolerant(action, share):
    when = time_into_run("peer_to_peer", share)
    with raises_with(RankFailed, match="node-1", rank=1) as caught:
        run("peer_to_peer", InjectedFault(at=when, node=1, action=action))
    assert len(caught.value.record.logs[0].steps) == pytest.approx(share * STEPS, abs=2)


@pytest.mark.parametrize(("nodes", "rank"), [([3], 3), ([0, 1, 2], 2)], ids=["server", "all workers"])
def test_fault_tolerant_strategy_needs_its_server_and_one_worker(nodes, rank):
    when = time_into_run("async_sgd")
    with raises_with(RankFailed, match=f"node-{rank}", rank=rank):
        run("async_sgd", *(InjectedFault(at=when, node=node, action="dies") for node in nodes))


@pytest.mark.parametrize("text", ["peer_to_peer", "async_sgd"])
def test_late_node_is_refused_by_a_strategy_that_cannot_add_workers(text):
    with pytest.raises(ConfigurationError, match="node-2"):
        run(text, InjectedFault(at=1e-3, node=2, action="joins"))


def test_comparison_reports_the_run_that_a_fault_ended_and_does_not_rank_it():
    cluster = faulty_cluster(InjectedFault(at=time_into_run("peer_to_peer", 0.9), node=1, action="dies for 5 s"))
    comparison = gt.compare(
        task=CurveFitTask(),
        strategies=["peer_to_peer", "ddp"],
        cluster=cluster,
        workers=3,
        steps=2 * STEPS,
        batch=12,
        jobs=1,
    )
    ended, survived = comparison.results
    assert 0 < ended.steps < survived.steps == 2 * STEPS
    assert "node-1" in ended.error and survived.error is None
    assert comparison.failed
    assert any(ended.error in problem for problem in comparison.problems())
    (verdict,) = comparison.verdicts
    assert (verdict.scope.ranked, verdict.scope.unranked) == (("ddp",), ("peer_to_peer",))


@pytest.mark.parametrize("text", ["async_sgd", "adpsgd"])
@pytest.mark.parametrize(("action", "lost"), [("dies", [1]), ("dies for 1 us", [])])
def test_resumed_run_uses_the_nodes_that_are_available_by_then(text, action, lost, tmp_path):
    event = InjectedFault(at=time_into_run(text, 0.3), node=1, action=action)
    run(text, event, checkpoints=CheckpointConfig(folder=tmp_path, every=20))
    record = run(text, event, checkpoints=CheckpointConfig(folder=tmp_path, resume=latest_checkpoint(tmp_path)))
    assert list(record.lost) == lost
    assert record.results[0].resumed_from_step == 20
    assert record.logs[0].steps[-1].step == STEPS - 1


FAULT_TOLERANT = [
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
]


@pytest.mark.extended
# In CI, the first node is lost, and for two strategies also another. `streaming_diloco` stands for delayed averages.
@pytest.mark.parametrize(
    ("node", "text"),
    [
        matrix_case(
            node, text, in_ci=text in ("ddp", "async_sgd") or (node == 0 and text not in ("cocod_sgd", "dasgd"))
        )
        for node in (0, 2)
        for text in FAULT_TOLERANT
    ],
)
def test_fault_tolerant_strategy_continues(text, node):
    record = run(text, InjectedFault(at=time_into_run(text, 0.3), node=node, action="dies"))
    assert list(record.lost) == [node]
    left = [result for rank, result in enumerate(record.results[:3]) if rank != node]
    assert record.results[node] is None or record.results[node].final_loss is None
    assert all(len(result.losses) == STEPS and math.isfinite(result.final_loss) for result in left)


# In CI, the slow cases lose a neighbor in test_step_budget.py.
@pytest.mark.extended
@pytest.mark.parametrize(
    "text", ["dpsgd:consensus_every=5", slow("dpsgd:graph=uniform"), "gossipfl", slow("pc_asgd"), "streams:rounds=1"]
)
def test_gossip_continues_and_resumes_without_two_lost_neighbors(text, tmp_path):
    steps = run(text, workers=4).logs[0].steps
    events = [
        InjectedFault(at=steps[5].end, node=0, action="dies"),
        InjectedFault(at=steps[12].end + DETECT, node=3, action="leaves"),
    ]
    record = run(text, *events, workers=4, checkpoints=CheckpointConfig(folder=tmp_path, every=22))
    resume = CheckpointConfig(folder=tmp_path, resume=latest_checkpoint(tmp_path))
    resumed = run(text, workers=2, checkpoints=resume)
    assert list(record.lost) == [0, 3]
    assert len(global_losses(record.logs)) == STEPS
    assert list(global_losses(resumed.logs)) == [23, 24]


@pytest.mark.extended
@pytest.mark.parametrize("text", [slow("async_sgd"), "adpsgd"])
def test_the_next_worker_evaluates_when_the_first_one_is_lost(text):
    event = InjectedFault(at=time_into_run(text, 0.3), node=0, action="dies")
    record = run(text, event, task=Digits(), targets=StoppingTargets(evaluate_every=STEPS))
    assert record.results[1].metrics["accuracy"] > 0 and not record.results[2].metrics


@pytest.mark.extended
@pytest.mark.parametrize(
    ("action", "text"),
    [slow("dies", "async_sgd"), ("dies", "adpsgd"), ("leaves", "async_sgd"), slow("leaves", "adpsgd")],
)
def test_node_that_cannot_rejoin_is_reported(text, action):
    when = time_into_run(text, 0.2)
    record = run(text, InjectedFault(at=when, node=1, action=f"{action} for {when!r} s"))
    assert list(record.lost) == [1]
    assert len(compute_run_time_breakdown(record).finished_steps()) == STEPS
    (note,) = record.notes
    assert "node-1" in note


def test_node_failure_ends_a_plain_function():
    cluster = CLUSTER.model_copy(update={"events": (InjectedFault(at=0.5, node=1, action="dies"),)})
    with raises_with(RankFailed, match="node-1.* dies .*500 ms", rank=1):
        SimulatedEngine().run(lambda ctx: ctx.clock.sleep(1.0), cluster, workers=2)


def test_worker_joins_diloco_after_an_outer_step():
    text = "diloco:period=10"
    record = run(text, InjectedFault(at=1e-9, node=2, action="joins"))
    assert [loss is not None for loss in record.results[2].losses] == [step >= 10 for step in range(STEPS)]


def test_timing_only_run_reports_that_a_late_node_took_part_from_the_start():
    cluster = faulty_cluster(InjectedFault(at=0.5, node=1, action="joins"))
    (note,) = SimulatedEngine().run(lambda ctx: ctx.clock.sleep(1.0), cluster, workers=2, meta=True).notes
    assert "node-1" in note
