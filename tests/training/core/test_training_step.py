"""Tests of the order in which the training step calls a strategy's hooks."""

from dataclasses import dataclass
from itertools import groupby

import pytest

import geartrain as gt
from geartrain.training.core.hooks import StepHooks
from geartrain.training.core.strategy import Requirements, Strategy
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.conformance.tasks import CurveFitTask


class RecordingHooks(StepHooks):
    def __init__(self, calls):
        self.calls = calls

    def before_forward(self):
        self.calls.append("before_forward")

    def on_grad_ready(self, parameter, *, last):
        self.calls.append("on_grad_ready")

    def after_backward(self):
        self.calls.append("after_backward")

    def before_step(self):
        self.calls.append("before_step")

    def step(self, optimizer_step):
        self.calls.append("step")
        optimizer_step()

    def after_step(self):
        self.calls.append("after_step")

    def step_metrics(self):
        return {"calls": len(self.calls)}


@pytest.mark.parametrize("sharded", [False, True])
def test_whole_and_sharded_models_call_the_hooks_in_the_same_order(sharded):
    def main(ctx):
        calls = []

        @dataclass(frozen=True, kw_only=True)
        class Recording(Strategy):
            name = "recording"
            requirements = Requirements(attachable=True)

            def attach(self, ctx, loop):
                return RecordingHooks(calls)

        strategy = gt.Parallel(dp_shard=2, replicate=Recording()) if sharded else Recording()
        task = CurveFitTask()
        worker = strategy.bind(ctx, task)
        result = worker.step(task.batches(ctx.rank, ctx.num_workers, 8, seed=0))
        worker.close()
        assert result.values == {"calls": len(calls)}
        return [name for name, _ in groupby(calls)]

    expected = ["before_forward", "on_grad_ready", "after_backward", "before_step", "step", "after_step"]
    assert SIMULATED.run(main, CLUSTER, workers=4).results == [expected] * 4
