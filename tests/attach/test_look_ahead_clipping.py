"""`ddp:delay=1` repeats a loop's clipping on other gradients. Its limit must hold whichever loss scale they have."""

import copy

import pytest
import torch
from torch import nn

import geartrain as gt
from tests.comm.gradients import plain_look_ahead as plain
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.trainer.example_loops import INPUTS, TARGETS, flat_weights, make_model

STEPS = 7
LEARNING_RATE = 0.5
CLIPS = {
    "norm": lambda model, scale=1: nn.utils.clip_grad_norm_(model.parameters(), 0.3 * scale),
    "value": lambda model, scale=1: nn.utils.clip_grad_value_(model.parameters(), 0.05 * scale),
}


class ScaledLoop:
    """Its scale doubles every second step. If it does not unscale before it clips, it scales the limit instead."""

    def __init__(self, ctx, clip, unscales):
        self.ctx = ctx
        self.clip = clip
        self.unscales = unscales
        self.model = copy.deepcopy(MODEL)
        self.optimizer = torch.optim.SGD(self.model.parameters(), LEARNING_RATE)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
        self.job = gt.attach(self.model, self.optimizer, strategy="ddp:delay=1", ctx=ctx, scaler=self.scaler)
        self.parts = (self.model, self.optimizer, self.scaler, self.job)

    def backward(self, step):
        self.optimizer.zero_grad()
        self.scaler.scale(loss(self.model, rows_of(step, self.ctx.rank))).backward()

    def train(self, steps):
        for step in steps:
            self.backward(step)
            if self.unscales:
                self.scaler.unscale_(self.optimizer)
            self.clip(self.model, 1 if self.unscales else self.scaler.get_scale())
            self.scaler.step(self.optimizer)
            self.scaler.update()

    def finish(self):
        self.job.finish()
        return flat_weights(self.model)


MODEL = make_model()
EACH_WAY_TO_CLIP = pytest.mark.parametrize(
    ("clip", "unscales"),
    [pytest.param(CLIPS[name], unscales, id=f"{name}-{unscales=}") for name in CLIPS for unscales in (False, True)],
)


def rows_of(step, rank):
    return torch.arange(4) + 8 * step + 4 * rank


def loss(model, rows):
    return nn.functional.mse_loss(model(INPUTS[rows]), TARGETS[rows])


def plain_weights(clip, restart_step=STEPS):
    """The workers get new names at `restart_step`, so they take no provisional step before it."""
    steps = []
    for step in range(STEPS):
        steps.append({(rank, step >= restart_step): (0.5, rows_of(step, rank)) for rank in range(2)})
    model = copy.deepcopy(MODEL)
    plain.train(model, [torch.optim.SGD(model.parameters(), LEARNING_RATE)], [], steps, loss=loss, clip=clip)
    return flat_weights(model)


def run(main):
    return SIMULATED.run(main, CLUSTER, workers=2).results


@pytest.mark.parametrize("clip", CLIPS.values(), ids=CLIPS)
@pytest.mark.parametrize("factor", [0.9, 1.1])
def test_another_limit_would_show(clip, factor):
    assert (plain_weights(lambda model: clip(model, factor)) - plain_weights(clip)).abs().max() > 1e-3


@EACH_WAY_TO_CLIP
def test_a_loop_with_a_scaler_equals_the_plain_rule_without_one(clip, unscales):
    def main(ctx):
        loop = ScaledLoop(ctx, clip, unscales)
        loop.train(range(STEPS))
        return loop.finish()

    torch.testing.assert_close(run(main), [plain_weights(clip)] * 2)


@EACH_WAY_TO_CLIP
def test_a_state_from_between_backward_and_the_update_keeps_neither_scale(clip, unscales):
    def main(ctx):
        stopped = ScaledLoop(ctx, clip, unscales)
        stopped.train(range(3))
        stopped.backward(3)
        states = [copy.deepcopy(part.state_dict()) for part in stopped.parts]
        stopped.finish()
        resumed = ScaledLoop(ctx, clip, unscales)
        for part, state in zip(resumed.parts, states, strict=True):
            part.load_state_dict(state)
        resumed.train(range(3, STEPS))
        return resumed.finish()

    torch.testing.assert_close(run(main), [plain_weights(clip, restart_step=3)] * 2)


@pytest.mark.parametrize("unscales", [False, True])
def test_the_last_update_is_clipped_if_the_loop_ends_after_a_backward_pass(unscales):
    def main(ctx):
        loop = ScaledLoop(ctx, CLIPS["value"], unscales)
        loop.train(range(3))
        before = flat_weights(loop.model)
        loop.backward(3)
        return (loop.finish() - before).abs().max().item()

    assert run(main) == pytest.approx([LEARNING_RATE * 0.05] * 2, rel=1e-4)
