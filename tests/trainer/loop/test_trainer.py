"""Tests of `Trainer` validation, results and pickling."""

import pickle

import pytest

from geartrain.common.errors import TaskError
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.trainer import Trainer

CLUSTER = load_cluster("ethernet-10g")


def make_trainer(text="ddp", **changes):
    return Trainer(**{"strategy": parse(text), "task": Digits(), "steps": 3, "batch": 7, **changes})


def test_results_and_step_marks():
    record = SimulatedEngine().run(make_trainer(), CLUSTER, workers=2)
    first, second = record.results
    assert first.samples == 3 * 4 and second.samples == 3 * 3
    assert len(first.losses) == 3 and first.final_loss == first.losses[-1]
    assert "accuracy" in first.metrics and second.metrics == {}
    assert [mark.values["loss"] for mark in record.logs[1].steps] == second.losses
    assert [mark.step for mark in record.logs[0].steps] == [0, 1, 2]


def test_services_return_nothing_and_end():
    main = make_trainer("parameter_server:servers=2")
    record = SimulatedEngine().run(main, CLUSTER, workers=2, services=main.strategy.roles(2).services)
    assert record.results[2:] == [None, None]


def test_without_evaluation_there_is_no_metric():
    record = SimulatedEngine().run(make_trainer("single", evaluate=False), CLUSTER, workers=1)
    assert record.results[0].metrics == {}


def test_meta_run_has_no_losses():
    record = SimulatedEngine().run(make_trainer(), CLUSTER, workers=2, meta=True)
    assert record.results[0].losses == [None] * 3 and record.results[0].metrics == {}


def test_too_small_batch_or_zero_steps_raises():
    with pytest.raises(TaskError, match=r"batch of 7 .* 8 workers"):
        make_trainer().check(8)
    with pytest.raises(TaskError, match=r"steps.* 0"):
        make_trainer(steps=0).check(1)


def test_trainer_is_picklable():
    main = pickle.loads(pickle.dumps(make_trainer("parameter_server:servers=2")))
    assert main.strategy == parse("parameter_server:servers=2") and isinstance(main.task, Digits)
