"""Tests of measuring the workers' step times, and of the shares of the batch that follow from them."""

import os
import re
import time
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from geartrain.core.clock import Stopwatch
from geartrain.core.task.rng import peek_random_numbers
from geartrain.simulator.cluster import NodeOverride, Overrides
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.trainer.loop.step_time import measure_step_times, time_repeatedly
from tests.trainer.run.test_train import make_model, make_task, train, train_plain

SLOW = load_cluster("ethernet-25g").model_copy(
    update={"overrides": Overrides(nodes=(NodeOverride(node=1, speed=1 / 3),)), "name": "slow"}
)


def shares(result):
    (note,) = [note for note in result.notes if "by speed" in note]
    return [int(size) for size in re.findall(r"\d+", note)]


def test_all_workers_get_the_same_times_and_keep_their_random_numbers():
    task = make_task(model=lambda: nn.Sequential(nn.Linear(4, 4), nn.Dropout()))

    def main(ctx):
        before = peek_random_numbers()
        seconds = measure_step_times(ctx, task, 4)
        assert peek_random_numbers() == before
        return seconds

    first, second = SimulatedEngine(Roofline()).run(main, SLOW, workers=2).results
    assert first == second
    assert first[1] == pytest.approx(3 * first[0], rel=0.01)


@pytest.mark.parametrize("step_seconds", [0.25, 8.0])
def test_a_long_warm_up_does_not_count(step_seconds):
    calls = []
    ctx = SimpleNamespace(
        stopwatch=lambda: Stopwatch(lambda: sum(calls)), control_plane=SimpleNamespace(has_virtual_clock=False)
    )

    def step():
        calls.append(step_seconds if calls else 60.0)

    assert time_repeatedly(ctx, step) == step_seconds


def test_simulated_shares_follow_the_cluster():
    result = train(cluster=SLOW, batch_split="speed")
    assert shares(result) == [6, 2]
    torch.testing.assert_close(result.model.state_dict(), train_plain(4)[0].state_dict())


def task_with_slow_rank(rank):
    def build():
        model = make_model()
        model.pause = 0.3 if os.environ.get("RANK") == str(rank) else 0.01  # a loss that runs alone sees rank 0
        return model

    def loss(model, batch):
        time.sleep(model.pause)
        return F.mse_loss(model(batch[0]), batch[1])

    return make_task(model=build, loss=loss)


@pytest.mark.slow
def test_real_workers_measure_their_shares_again_on_resume_and_stay_exact(tmp_path):
    options = {"engine": "real", "cluster": "local", "device": "cpu", "batch_split": "speed", "out": tmp_path}
    first = train(task_with_slow_rank(1), steps=2, **options)
    second = train(task_with_slow_rank(0), steps=4, resume=True, **options)
    assert shares(first)[0] > shares(first)[1]
    assert shares(second)[0] < shares(second)[1]
    model, losses = train_plain(4)
    assert second.quality.losses == pytest.approx(losses, rel=1e-5)
    torch.testing.assert_close(second.model.state_dict(), model.state_dict())
