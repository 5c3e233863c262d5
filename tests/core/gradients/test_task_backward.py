"""Tests that accumulated, weighted and unscaled gradients equal hand-computed ones."""

import math
from functools import partial

import pytest
import torch
from torch import nn

from geartrain.core.gradients.buckets import GradientBuckets, bucket_layouts, is_gradient_unused
from geartrain.core.gradients.loss_scaler import LossScaler
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.task.batch import Batch
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.core.task.parts import make_task
from tests.trainer.loops import CLUSTER, run

OVERFLOWS = 1e36  # times the loss scale, it exceeds float32


def mean_item(model, rows):
    """The gradient of `weight` is the mean of the items, which are the entries of `rows` that are not 0."""
    count = rows.count_nonzero()
    return model["weight"].sum() * rows.sum() / count, count


def mean_row(model, rows):
    return model["weight"].sum() * rows.mean()


class Rank:
    def __init__(self, loss=mean_row, autocast=None, **options):
        self.model = nn.ParameterDict({name: nn.Parameter(torch.ones(1)) for name in ("unused", "weight")})
        self.weight = self.model["weight"]
        self.task = make_task(loss=loss, autocast=autocast)
        self.backward = TaskBackward(self.task, self.model, **options)

    def accumulate(self, rows, weight=1.0, signal=None, count_on_device=False):
        self.weight.grad = None
        forward = partial(self.task.compute_loss, self.model, count_on_device=count_on_device)
        return self.backward.accumulate(make_batch(rows, weight), forward, signal)


def make_batch(rows, weight=1.0):
    return Batch(torch.tensor(rows, dtype=torch.float32), len(rows), weight)


@pytest.mark.parametrize("num_microbatches", [1, 2, 3])
@pytest.mark.parametrize("autocast", [None, torch.float16])
def test_unequal_microbatches_add_up_to_the_weighted_mean(num_microbatches, autocast):
    rank = Rank(autocast=autocast, num_microbatches=num_microbatches)
    loss = rank.accumulate([1, 2, 9], weight=0.5)
    assert loss.mean.item() == pytest.approx(4)
    assert not loss.mean.requires_grad
    assert rank.weight.grad.item() == pytest.approx(2)


@pytest.mark.parametrize("count_on_device", [False, True])
@pytest.mark.parametrize("num_microbatches", [1, 2, 3])
def test_every_item_counts_equally_in_each_step(num_microbatches, count_on_device):
    rank = Rank(mean_item, num_microbatches=num_microbatches)
    steps = [
        ([[1, 2, 3], [4, 0, 0], [0, 0, 0], [10, 0, 0]], 4),
        ([[0, 0, 0], [0, 0, 0], [1, 2, 0], [3, 4, 5]], 3),
        ([[0, 0, 0]] * 4, 0),
        ([[8, 0, 0], [1, 1, 1], [1, 0, 0]], 2.4),
    ]
    for rows, expected in steps:
        loss = rank.accumulate(rows, count_on_device=count_on_device)
        assert [loss.mean.item(), rank.weight.grad.item()] == pytest.approx([expected, expected])


@pytest.mark.parametrize("count_on_device", [False, True])
@pytest.mark.parametrize("num_microbatches", [1, 2])
def test_every_item_counts_equally_across_ranks(num_microbatches, count_on_device):
    def main(ctx):
        rank = Rank(mean_item, group=ctx.workers, num_microbatches=num_microbatches)
        rows = [[[1, 2], [3, 0]], [[4, 0], [0, 0], [6, 0]]][ctx.rank]
        rank.accumulate(rows, len(rows) / 5, count_on_device=count_on_device)
        return rank.weight.grad.item()

    assert run(main) == pytest.approx([6 / 5, 10 / 5])


def test_callbacks_get_the_weight_of_each_microbatch_and_its_correction():
    rank = Rank(mean_item, num_microbatches=2)
    calls = []
    rank.backward.on_rescale = lambda factor: calls.append(("rescale", factor))
    rank.backward.after_microbatch = lambda weight: calls.append((rank.backward.in_last_microbatch, weight))
    assert rank.backward.in_last_microbatch
    rank.accumulate([[1, 1, 1], [1, 1, 1], [1, 0, 0], [1, 0, 0]])
    assert calls == [(False, 0.5), ("rescale", 1.5), (True, 0.25)]


@pytest.mark.parametrize(("rows", "expected"), [([1, 2], 0), ([math.inf, 2], math.nan), ([1, math.nan], math.nan)])
def test_loss_of_any_microbatch_is_signaled_before_the_last_backward_pass(rows, expected):
    rank = Rank(num_microbatches=2)
    calls = []
    rank.accumulate(rows, signal=lambda value: calls.extend([value.item(), rank.weight.grad.item()]))
    assert calls == pytest.approx([expected, rows[0] / 2], nan_ok=True)


def test_loss_scale_keeps_a_small_float16_gradient_from_vanishing():
    rank = Rank(lambda model, rows: model["weight"].half().float().sum() * rows.mean(), torch.float16)
    rank.accumulate([2**-30])
    assert rank.weight.grad.item() == 2**-30


@pytest.mark.parametrize("rows", [[OVERFLOWS, 1], [1, OVERFLOWS]])
def test_overflow_in_any_microbatch_is_found_once_and_leaves_no_infinity(rows):
    rank = Rank(autocast=torch.float16, num_microbatches=2)
    assert rank.backward.check_overflow(rank.accumulate(rows).mean)
    assert rank.weight.grad.item() == 0.5
    assert not rank.backward.check_overflow(rank.accumulate([1, 3]).mean)
    assert rank.weight.grad.item() == 2
    assert rank.backward.scaler.scale == 2**15


@pytest.mark.parametrize(
    ("values", "is_skipped"),
    [([1, 1], False), ([1, OVERFLOWS], True), ([OVERFLOWS] * 2, True), ([math.inf, OVERFLOWS], False)],
)
def test_ranks_skip_together_unless_a_loss_is_not_finite(values, is_skipped):
    def main(ctx):
        rank = Rank(autocast=torch.float16, group=ctx.workers)
        return rank.backward.check_overflow(rank.accumulate([values[ctx.rank]]).mean), rank.backward.scaler.scale

    assert run(main) == [(is_skipped, 2**15 if is_skipped else 2**16)] * 2


def test_nothing_overflows_without_a_scaler_gradients_or_values():
    assert Rank().backward.check_overflow(torch.ones(())) is False
    assert Rank(autocast=torch.float16).backward.check_overflow(torch.ones(())) is False
    assert Rank(autocast=torch.float16).backward.check_overflow(torch.ones((), device="meta")) is False


def test_unfrozen_parameter_is_unscaled_until_the_hooks_are_removed():
    rank = Rank(lambda model, rows: model["late"].sum() * rows.mean(), torch.float16)
    late = rank.model["late"] = nn.Parameter(torch.ones(1))
    rank.backward.add_parameters([late])
    rank.accumulate([3])
    assert late.grad.item() == 3
    rank.backward.close()
    late.sum().backward()
    assert late.grad.item() == 4


def test_given_scaler_is_shared():
    scaler = LossScaler()
    rank = Rank(autocast=torch.float16, scaler=scaler)
    rank.backward.check_overflow(rank.accumulate([OVERFLOWS]).mean)
    assert scaler.overflowed


@pytest.mark.parametrize(
    ("before", "after", "scale"),
    [(torch.float16, torch.float16, 2**15), (None, torch.float16, 2**16), (torch.float16, None, None)],
)
def test_loss_scale_is_restored_if_both_runs_have_one(before, after, scale):
    saved = Rank(autocast=before)
    saved.backward.check_overflow(saved.accumulate([OVERFLOWS]).mean)
    backward = Rank(autocast=after).backward
    backward.load_state_dict(saved.backward.state_dict())
    assert (backward.scaler and backward.scaler.scale) == scale


def test_buckets_are_dispatched_once_per_step_with_the_gradient_of_all_microbatches():
    rank = Rank(num_microbatches=2)
    sent = []
    layouts = bucket_layouts([rank.weight], None)
    buckets = GradientBuckets(layouts, lambda bucket: sent.append(bucket.flat.item()), overlap=True)
    losses = [rank.backward.backward_into_buckets(buckets, make_batch(rows, 0.5)) for rows in ([1, 3], [5, 7])]
    assert [loss.mean.item() for loss in losses] == [2, 6]
    assert sent == [1, 3]


@pytest.mark.parametrize(("value", "is_unused"), [(1, False), (OVERFLOWS, True)])
def test_overflow_marks_the_buckets_as_unused(value, is_unused):
    rank = Rank(autocast=torch.float16)
    sent = []
    buckets = GradientBuckets(bucket_layouts([rank.weight], None), sent.append, overlap=False)
    rank.backward.backward_into_buckets(buckets, make_batch([value]))
    assert [is_gradient_unused(bucket.flat) for bucket in sent] == [is_unused]


def test_ranks_with_meta_tensors_assume_their_own_counts():
    def main(ctx):
        task = make_task(loss=lambda model, rows: (model.weight.sum(), 1))
        model = nn.Linear(1, 1, device="meta")
        backward = TaskBackward(task, model, group=ctx.workers)
        weights = []
        backward.after_microbatch = weights.append
        backward.accumulate(make_batch([1, 2], 0.5), partial(task.compute_loss, model), None)
        return weights

    assert SimulatedEngine().run(main, CLUSTER, workers=2, meta=True).results == [[0.5]] * 2
