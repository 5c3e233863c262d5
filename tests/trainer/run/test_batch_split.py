"""Tests of splitting batches in proportion to speed, on a cluster with one slow node."""

import statistics

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.simulator.cluster import NodeOverride, Overrides
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.trainer import Trainer

SLOW = load_cluster("ethernet-25g").model_copy(
    update={"overrides": Overrides(nodes=(NodeOverride(node=2, speed=0.5),)), "name": "slow"}
)


@pytest.mark.parametrize(
    "strategy", ["ddp", "fsdp", "dear", "local_sgd", "tensor_parallel:tp=2", "parameter_server:servers=2"]
)
def test_speed_split_prediction_matches_simulation_and_beats_equal_split(strategy):
    workers = 4 if "tp=" in strategy else 3
    run = {"workload": "resnet18", "cluster": SLOW, "strategy": strategy, "workers": workers, "batch": 96}
    closed, simulated = (gt.Run(**run, batch_split="speed").predict(simulate=way) for way in (False, True))
    assert closed.step_time == pytest.approx(simulated.step_time, rel=0.02)
    assert closed.step_time < 0.9 * gt.Run(**run).predict().step_time


@pytest.mark.extended
def test_speed_split_does_not_change_loss():
    losses = []
    for shares in ("equal", "speed"):
        found = gt.compare(
            task="digits", cluster=SLOW, strategies=["ddp"], workers=3, batch=60, steps=4, batch_split=shares
        )
        losses.append(found.results[0].final_loss)
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


def test_adascale_gain_is_independent_of_batch_split():
    def gain(speeds):
        main = Trainer(
            strategy=parse("adascale"), task=Digits(), steps=20, batch=96, evaluate=False, worker_speeds=speeds
        )
        record = SimulatedEngine().run(main, SLOW, workers=3)
        return statistics.fmean(mark.values["gain"] for mark in record.logs[0].steps)

    # 2.20 and 2.35; it is 2.76 if base batches of different sizes count as one each.
    assert gain((5.0, 5.0, 1.0)) == pytest.approx(gain(None), rel=0.15)


def test_loader_without_uneven_split_support_raises():
    class Bare:
        def take(self, num_samples=None): ...

    class Own(Digits):
        def batches(self, *given, **named):
            return Bare()

    main = Trainer(strategy=parse("ddp"), task=Own(), steps=1, batch=6, worker_speeds=(1.0, 1.0, 1.0))
    with pytest.raises(TaskError, match="can only be split into equal local batches"):
        SimulatedEngine().run(main, SLOW, workers=3)


def test_unknown_batch_split_raises():
    with pytest.raises(ConfigurationError, match="known: equal, speed"):
        gt.Run(workload="alexnet", workers=2, batch_split="fair")
