"""Tests of when targets count as reached, and that all workers stop after the same step."""

import pytest

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.digits import Digits
from geartrain.perf.cluster.files import load_cluster
from geartrain.perf.compute.models import Roofline
from geartrain.strategies import parse
from geartrain.training.early_stopping import (
    LOSS_SMOOTHING_STEPS,
    EarlyStoppingMonitor,
    StoppingTargets,
    make_metric_log_entry,
    make_step_log_entry,
)
from geartrain.training.trainer import Trainer
from tests.conformance.tasks import CurveFitTask

ENGINE, CLUSTER = SimulatedEngine(Roofline()), load_cluster("ethernet-1g")


def two_worker_entries(*losses, samples=(1, 3)):
    """Entries of two workers: step k lasts from k to k + 1 on worker 0, and half a second longer on worker 1."""
    return [
        make_step_log_entry(step, rank, loss, count, float(step), step + 1 + rank / 2)
        for step, pair in enumerate(losses)
        for rank, (loss, count) in enumerate(zip(pair, samples, strict=True))
    ]


def test_loss_target_uses_global_loss_and_slowest_worker_time():
    monitor = EarlyStoppingMonitor(StoppingTargets(loss=2.5), 2)
    monitor.process_entries(two_worker_entries((6.0, 2.0), (3.0, 2.0)))  # global losses 3 and 2.25: means 3 and 2.625
    assert monitor.stop_step is None and monitor.time_to_target is None
    monitor.process_entries(
        [make_step_log_entry(2, 0, 1.5, 1, 2.0, 3.0), make_step_log_entry(2, 1, 2.5, 3, 2.0, 3.5)]
    )  # 2.25; mean 2.5
    assert monitor.stop_step == 3 and monitor.time_to_target == 3.5


def test_loss_is_smoothed_over_recent_steps():
    monitor = EarlyStoppingMonitor(StoppingTargets(loss=1.0), 1)
    for step in range(LOSS_SMOOTHING_STEPS + 1):
        monitor.process_entries([make_step_log_entry(step, 0, 100.0 if step == 0 else 1.0, 1, float(step), step + 1.0)])
        assert (monitor.stop_step is None) == (step < LOSS_SMOOTHING_STEPS)
    assert monitor.time_to_target == LOSS_SMOOTHING_STEPS + 1


def test_drifting_workers_stop_one_step_after_the_fastest():
    entries = [make_step_log_entry(step, 0, 1.0, 1, 0.0, step + 1.0) for step in range(4)] + [
        make_step_log_entry(0, 1, 1.0, 1, 0.0, 9.0)
    ]
    fast, slow = EarlyStoppingMonitor(StoppingTargets(loss=1.0), 2), EarlyStoppingMonitor(StoppingTargets(loss=1.0), 2)
    fast.process_entries(entries)
    for entry in entries:  # read one by one or at once: the same
        slow.process_entries([entry])
    assert fast.stop_step == slow.stop_step == 4 and fast.time_to_target == 9.0


def test_time_to_target_uses_later_of_two_targets():
    monitor = EarlyStoppingMonitor(StoppingTargets(loss=2.0, metric=0.9), 2)
    monitor.process_entries(
        [
            *two_worker_entries((1.0, 1.0)),
            make_metric_log_entry(0, False, 1.0),
            *two_worker_entries((1.0, 1.0), (1.0, 1.0))[2:],
        ]
    )
    assert monitor.stop_step is None
    monitor.process_entries([make_metric_log_entry(1, True, 2.25)])
    assert monitor.stop_step == 2 and monitor.time_to_target == 2.25


def test_monitor_state_round_trips():
    entries = two_worker_entries((6.0, 2.0), (3.0, 2.0), (1.5, 2.5))
    whole, ended, rest = (EarlyStoppingMonitor(StoppingTargets(loss=2.5), 2) for _ in range(3))
    whole.process_entries(entries)
    ended.process_entries(entries[:4])
    rest.load_state_dict(ended.state_dict())
    rest.process_entries(entries[4:])
    assert rest.state_dict() == whole.state_dict() and rest.time_to_target == whole.time_to_target


def run(text, targets, *, workers=2, steps=60, task=None, batch=64):
    main = Trainer(strategy=parse(text), task=task or Digits(), steps=steps, batch=batch, targets=targets)
    return ENGINE.run(main, CLUSTER, workers=workers, services=main.strategy.roles(workers).services)


@pytest.mark.parametrize("text", ["ddp", "parameter_server:servers=2", "peer_to_peer"])
def test_workers_stop_one_step_after_target_and_time_matches_logs(text):
    record = run(text, StoppingTargets(loss=2.0))
    results = record.results[:2]
    losses = [sum(pair) / 2 for pair in zip(*(result.losses for result in results), strict=True)]
    reached = next(k for k in range(60) if sum(losses[max(0, k - 9) : k + 1]) / min(10, k + 1) <= 2.0)
    assert [len(result.losses) for result in results] == [reached + 2] * 2
    marks = [log.steps for log in record.logs[:2]]
    expected = max(steps[reached].end for steps in marks) - min(steps[0].begin for steps in marks)
    assert [result.time_to_target for result in results] == [expected] * 2


def test_monitoring_takes_no_virtual_time():
    plain, evaluated = run("ddp", None, steps=4), run("ddp", StoppingTargets(evaluate_every=2), steps=4)
    assert plain.logs == evaluated.logs
    assert [step for step, _ in evaluated.results[0].evaluations] == [1, 3]
    assert evaluated.results[0].evaluations[-1][1] == evaluated.results[0].metrics
    assert evaluated.results[0].time_to_target is None


def test_evaluation_takes_time_only_if_charged():
    free, charged = (
        run("ddp", StoppingTargets(metric=0.0, evaluate_every=2, charge_evaluation=charge)) for charge in (False, True)
    )
    times = [record.results[1].time_to_target for record in (free, charged)]
    assert [len(record.results[1].losses) for record in (free, charged)] == [3, 3]
    assert times[0] < times[1]
    assert free.logs[0].steps[2].begin == free.logs[0].steps[1].end
    assert charged.logs[0].steps[2].begin == pytest.approx(times[1] + charged.logs[0].steps[0].begin)


def test_metric_target_respects_lower_is_better():
    class Lossy(Digits):
        def evaluate(self, model):
            return {"loss": super().evaluate(model)["loss"]}

    assert run("ddp", StoppingTargets(metric=100.0), task=Lossy(), steps=12).results[0].time_to_target is not None
    assert run("ddp", StoppingTargets(metric=0.0), task=Lossy(), steps=12).results[0].time_to_target is None


def test_metric_target_is_checked_after_the_last_step():
    record = run("ddp", StoppingTargets(metric=0.0, evaluate_every=100), steps=3)
    assert [step for step, _ in record.results[0].evaluations] == [2]
    assert record.results[0].time_to_target is not None


def test_metric_target_without_metric_raises():
    with pytest.raises(TaskError, match="'curve' has no metric"):
        run("single", StoppingTargets(metric=0.5, evaluate_every=1), workers=1, task=CurveFitTask(), batch=8)
    with pytest.raises(ConfigurationError, match=r"interval.*-1"):
        StoppingTargets(evaluate_every=-1)
