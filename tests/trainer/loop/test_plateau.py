"""Tests that the right metric reaches the plateau schedulers of all ranks."""

from contextlib import suppress
from types import SimpleNamespace

import pytest

from geartrain.common.errors import TaskError
from geartrain.trainer.loop.plateau import PlateauSchedule
from tests.core.task.parts import make_task
from tests.trainer.ranks import Blocked, Ranks


def make_schedule(ctx, mode, followed):
    optimizers = [SimpleNamespace(follow_metric=followed.append)] * 2
    return PlateauSchedule(ctx, make_task(lower_is_better=["cost"]), mode, optimizers)


@pytest.mark.parametrize(
    ("mode", "metrics", "expected"),
    [
        ("min", {"accuracy": 1, "loss": 2, "training_set_loss": 3}, [2, 2]),
        ("min", {"accuracy": 1, "training_set_loss": 0}, [0, 0]),
        ("max", {"loss": 1, "cost": 2, "accuracy": 3, "recall": 4}, [3, 3]),
        ("min", None, []),
    ],
)
def test_each_optimizer_follows_the_metric_of_the_mode(mode, metrics, expected):
    followed = []
    make_schedule(Ranks(1).contexts[0], mode, followed).step(1, metrics)
    assert followed == expected


def test_maximizing_needs_a_metric_that_should_rise():
    with pytest.raises(TaskError):
        make_schedule(Ranks(1).contexts[0], "max", []).step(1, {"loss": 1, "cost": 2})


def test_server_follows_each_evaluation_before_any_worker_goes_on():
    followed = [[], [], []]

    def main(ctx):
        schedule = make_schedule(ctx, "min", followed[ctx.rank])
        if ctx.rank == 2:
            with suppress(Blocked):
                schedule.follow_workers()
            return
        for steps, loss in [(1, 5), (4, 3)]:
            schedule.step(steps, {"loss": loss} if ctx.rank == 1 else None)
            assert followed[2].count(loss) == 2

    Ranks(2, num_services=1).run(main)
    assert followed == [[5, 5, 3, 3]] * 3


def test_worker_waits_until_the_server_has_changed_its_rate():
    ranks = Ranks(1, num_services=1)
    with pytest.raises(Blocked):
        make_schedule(ranks.contexts[1], "min", []).step(1, None)  # gets no further than the first barrier
    followed = []
    with pytest.raises(Blocked):
        make_schedule(ranks.contexts[0], "min", followed).step(1, {"loss": 5})
    assert followed == [5, 5]
