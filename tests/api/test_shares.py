"""Shares of a batch in proportion to speed, on machines of which one is slow."""

import statistics

import pytest

import geartrain as gt
from geartrain.api.plan import ask
from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.digits import Digits
from geartrain.perf.cluster import NodeOverride, Overrides
from geartrain.perf.cluster.load import load_cluster
from geartrain.strategies import parse
from geartrain.training.trainer import Training

SLOW = load_cluster("ethernet-25g").model_copy(
    update={"overrides": Overrides(nodes=(NodeOverride(node=2, speed=0.5),)), "name": "slow"}
)


@pytest.mark.parametrize(
    "strategy", ["synchronous", "fsdp", "dear", "local_sgd", "tensor_parallel:tp=2", "parameter_server:servers=2"]
)
def test_the_closed_form_is_the_simulation_and_faster_than_equal_shares(strategy):
    workers = 4 if "tp=" in strategy else 3
    run = {"workload": "resnet18", "cluster": SLOW, "strategy": strategy, "workers": workers, "batch": 96}
    closed, simulated = (gt.Run(**run, batch_split="speed").predict(simulate=way) for way in (False, True))
    assert closed.step_time == pytest.approx(simulated.step_time, rel=0.02)
    assert closed.step_time < 0.9 * gt.Run(**run).predict().step_time


def test_the_losses_are_those_of_equal_shares():
    losses = []
    for shares in ("equal", "speed"):
        found = gt.compare(
            task="digits", cluster=SLOW, strategies=["synchronous"], workers=3, batch=60, steps=4, batch_split=shares
        )
        losses.append(found.results[0].final_loss)
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


def test_the_gain_of_adascale_does_not_depend_on_who_has_how_many_samples():
    def gain(speeds):
        main = Training(strategy=parse("adascale"), task=Digits(), steps=20, batch=96, evaluate=False, speeds=speeds)
        record = SimulatedEngine().run(main, SLOW, workers=3)
        return statistics.fmean(mark.values["gain"] for mark in record.logs[0].steps)

    # 2.20 and 2.35; it is 2.76 if base batches of different sizes count as one each.
    assert gain((5.0, 5.0, 1.0)) == pytest.approx(gain(None), rel=0.15)


def test_batches_that_only_look_like_ours_are_refused_by_name():
    class Bare:
        def take(self, num_samples=None): ...

    class Own(Digits):
        def batches(self, *given, **named):
            return Bare()

    main = Training(strategy=parse("synchronous"), task=Own(), steps=1, batch=6, speeds=(1.0, 1.0, 1.0))
    with pytest.raises(TaskError, match="can only be dealt in equal shares"):
        SimulatedEngine().run(main, SLOW, workers=3)


def test_a_plan_deals_by_speed_where_devices_differ():
    asked = {"workload": "alexnet", "task": None, "batch": 96, "efficiency": 0.0, "statistics": None, "compute": None}
    (slow, names), (alike, others) = (ask(cluster=SLOW, workers=workers, **asked) for workers in (3, 2))
    assert (slow.cluster.batch_split, names.shares) == ("speed", "speed")
    assert (alike.cluster.batch_split, others.shares) == ("equal", None)


def test_other_ways_to_deal_are_refused():
    with pytest.raises(ConfigurationError, match="known: equal, speed"):
        gt.Run(workload="alexnet", workers=2, batch_split="fair")
