"""Tests of when targets count as reached, and that all workers stop after the same step."""

import math
from itertools import pairwise

import numpy as np
import pytest

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.core.sync.requests import RequestSchedule, StepPassed, StepRequest
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.early_stopping import (
    EarlyStoppingMonitor,
    FirstStepBegan,
    ModelEvaluated,
    StoppingTargets,
)
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.tasks import CurveFitTask

ENGINE, CLUSTER = SimulatedEngine(Roofline()), load_cluster("ethernet-1g")


def entries(*crossings):
    """Entries of a worker whose step k lasts from second 1 + k to 2 + k, and which evaluates every other step."""
    log = [FirstStepBegan(1.0)]
    for index, crossing in enumerate(crossings):
        step = 2 * index + 1
        log.append(ModelEvaluated(step, crossing, step + 2, {"loss": 1.0}))
    return log


@pytest.mark.parametrize(
    ("targets", "previous", "expected"),
    [
        (StoppingTargets(loss=2.0), {"accuracy": 0.5, "loss": 5.0}, 0.75),
        (StoppingTargets(metric=0.6), {"accuracy": 0.5, "loss": 5.0}, 0.25),
        (StoppingTargets(loss=2.0, metric=0.6), {"accuracy": 0.5, "loss": 5.0}, 0.75),
        (StoppingTargets(loss=2.0, metric=0.6), {"accuracy": 0.5, "loss": 0.5}, 0.25),
        (StoppingTargets(loss=2.0), {}, 1.0),
        (StoppingTargets(loss=2.0), {"loss": math.inf}, 1.0),
        (StoppingTargets(loss=0.5), {}, None),
        (StoppingTargets(loss=2.0, metric=0.95), {"accuracy": 0.99, "loss": 5.0}, None),
        (StoppingTargets(evaluate_every=1), {}, None),
    ],
)
def test_crossing_is_interpolated_and_needs_one_model_to_meet_both_targets(targets, previous, expected):
    assert targets.crossing(previous, {"accuracy": 0.9, "loss": 1.0}, ["loss"]) == pytest.approx(expected)


def test_nan_meets_no_target():
    assert StoppingTargets(loss=1.0).crossing({}, {"loss": math.nan}, ["loss"]) is None


def test_evaluations_for_a_target_follow_whole_periods_and_thin_out():
    def evaluated(targets, period):
        return [steps for steps in range(1, 1001) if targets.evaluates_after(steps, period)]

    default = evaluated(StoppingTargets(loss=1.0), 1)
    assert default[:2] == [10, 20] and len(default) < 45
    assert all(after - before <= max(10, before / 10) for before, after in pairwise(default))
    assert evaluated(StoppingTargets(loss=1.0), 4)[:2] == [12, 24]
    assert evaluated(StoppingTargets(loss=1.0, evaluate_every=100), 30)[:2] == [120, 240]
    assert evaluated(StoppingTargets(evaluate_every=100), 30)[:2] == [100, 200]


def test_drifting_workers_stop_one_step_after_the_fastest():
    monitor = EarlyStoppingMonitor()
    monitor.process_entries([FirstStepBegan(3.0), *entries(None, 0.25, 1.0)])
    assert (monitor.reached.steps, monitor.reached.time) == (2.5, 2.5)
    schedule = RequestSchedule()
    schedule.follow([StepPassed(8), StepPassed(4), StepRequest("target"), StepPassed(9)])
    assert schedule.kinds_by_steps == {9: {"target"}}


def test_monitor_state_round_trips():
    log = entries(None, 0.5)
    whole, ended, rest = (EarlyStoppingMonitor() for _ in range(3))
    whole.process_entries(log)
    ended.process_entries(log[:2])
    rest.load_state_dict(ended.state_dict())
    rest.process_entries(log[2:])
    assert rest.state_dict() == whole.state_dict() and rest.reached == whole.reached


def run(text, targets, *, workers=2, steps=60, task=None, batch=64):
    main = Trainer(strategy=parse(text), task=task or Digits(), steps=steps, batch=batch, targets=targets)
    return ENGINE.run(main, CLUSTER, workers=workers, services=main.strategy.roles(workers).services)


@pytest.mark.extended
@pytest.mark.parametrize("text", ["ddp", "parameter_server:servers=2", "peer_to_peer"])
def test_workers_stop_one_step_after_target_and_time_matches_logs(text):
    record = run(text, StoppingTargets(loss=1.5))
    results = record.results[:2]
    (before, previous), (after, metrics) = results[0].evaluations[-2:]
    assert previous["loss"] > 1.5 >= metrics["loss"]
    assert [len(result.losses) for result in results] == [after + 2] * 2
    marks = record.logs[0].steps
    start = min(log.steps[0].begin for log in record.logs[:2])
    expected = np.interp(1.5, [metrics["loss"], previous["loss"]], [marks[after].end, marks[before].end]) - start
    assert [result.time_to_target for result in results] == pytest.approx([expected] * 2)


def test_workers_do_not_read_the_start_of_every_other(monkeypatch):
    read = []
    process_entries = EarlyStoppingMonitor.process_entries

    def record_entries(monitor, entries):
        read.extend(entry for entry in entries if isinstance(entry, FirstStepBegan))
        process_entries(monitor, entries)

    monkeypatch.setattr(EarlyStoppingMonitor, "process_entries", record_entries)
    run("ddp", StoppingTargets(loss=1e-9), workers=4, steps=2)
    assert 0 < len(read) <= 4


def test_monitoring_takes_no_virtual_time():
    plain, evaluated = run("ddp", None, steps=4), run("ddp", StoppingTargets(evaluate_every=2), steps=4)
    assert plain.logs == evaluated.logs
    assert [step for step, _ in evaluated.results[0].evaluations] == [1, 3]
    assert evaluated.results[0].evaluations[-1][1] == evaluated.results[0].metrics
    assert evaluated.results[0].time_to_target is None


def test_evaluation_takes_time_only_if_charged():
    free, charged = (
        run("ddp", StoppingTargets(metric=0.0, evaluate_every=2, count_evaluation=count)) for count in (False, True)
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
