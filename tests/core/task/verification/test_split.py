"""The split test against losses whose answer is known from their formula."""

import copy
import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import default_collate

from geartrain.common.sharing import Division, Sharing, Weighting
from geartrain.core.task.verification.rehearsal import WatchedStep
from geartrain.core.task.verification.split import SplitTest


class Net(nn.Module):
    def __init__(self, middle=None):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(6, 12), middle or nn.Identity(), nn.Tanh(), nn.Dropout(0.3))
        self.head = nn.Linear(12, 3)
        self.register_buffer("codebook", torch.zeros(12))
        self.register_buffer("calls", torch.zeros(()))
        self.teacher = nn.Parameter(torch.zeros(12), requires_grad=False)
        self.queue = []

    def forward(self, x):
        return self.head(self.body(x))


def run_test(model, loss_of, *, batch_size=12, num_microbatches=1, **options):
    generator = torch.Generator().manual_seed(1)
    dtype = model.head.weight.dtype

    def samples():
        x = torch.randn(batch_size, 6, generator=generator).to(dtype)
        return list(zip(x, torch.randint(3, (batch_size,), generator=generator), strict=True))

    test = SplitTest(**options).first_test([samples() for _ in range(num_microbatches)] for _ in range(20))
    outcome = None
    while True:
        try:
            trial = test.send(outcome)
        except StopIteration as end:
            return end.value
        step = WatchedStep(model, [p for p in model.parameters() if p.requires_grad], trial.conditions, seed=0)
        for batch in trial.batches:
            loss = loss_of(model, *default_collate(list(batch))) / num_microbatches
            step.recorder.observe(loss)
            loss.backward()
        outcome = step.end()
        model.zero_grad()


def cross_entropy(model, x, y):
    return F.cross_entropy(model(x), y)


def masked_mean(model, x, y):
    mask = x[:, :3] > -0.5
    return (model(x).square() * mask).sum() / mask.sum()


def under_autocast(model, x, y):
    with torch.autocast("cpu", torch.bfloat16):
        return cross_entropy(model, x, y)


def with_noise(model, x, y):
    noise = torch.randn_like(x) * torch.rand(len(x), 1) * torch.randint(1, 5, (len(x), 1))
    return cross_entropy(model, x + noise * random.random() * np.random.rand(), y)


def dice(model, x, y):
    p = model(x).sigmoid()[:, 0]
    return 1 - 2 * (p * (y == 0)).sum() / (p.sum() + (y == 0).sum())


def in_batch_negatives(model, x, y):
    return F.cross_entropy(model(x) @ model(x.flip(1)).T, torch.arange(len(x)))


def centered_reward(model, x, y):
    return (F.cross_entropy(model(x), y, reduction="none") * (x[:, 0] - x[:, 0].mean())).mean()


def mixup(model, x, y):
    return cross_entropy(model, 0.7 * x + 0.3 * x[torch.randperm(len(x))], y)


def rare_mixup(model, x, y):
    return (mixup if np.random.rand() < 0.2 and random.random() < 0.1 else cross_entropy)(model, x, y)


def usual_mixup(model, x, y):
    return (mixup if random.random() > 0.5 and torch.rand(()) > 0.5 else cross_entropy)(model, x, y)


def with_numpy_noise(model, x, y):
    steps = torch.tensor(
        np.random.randint(1, 1000, (len(x), 1)) * [[random.random() * random.randint(1, 2)] for _ in x]
    )
    return cross_entropy(model, x + (torch.tensor(np.random.randn(*x.shape)) * steps / 1000).float(), y)


def sum_with_penalty(model, x, y):
    return F.cross_entropy(model(x), y, reduction="sum") + model.head.weight.square().sum()


def count_calls(model, x, y):
    model.calls += 1
    return cross_entropy(model, x, y)


def update_codebook(model, x, y):
    model.codebook.data.lerp_(model.body(x).detach().mean(0), 0.01)
    return cross_entropy(model, x, y)


def replace_codebook(model, x, y):
    model.codebook = model.body(x).detach().mean(0)
    return cross_entropy(model, x, y)


def update_frozen_parameter(model, x, y):
    model.teacher.data = 0.9 * model.teacher.data + model.body(x).detach().mean(0)
    return cross_entropy(model, x, y)


def use_queue(model, x, y):
    model.queue.append(x.mean())
    return cross_entropy(model, x + sum(model.queue), y)


CLASS_WEIGHTS = torch.tensor([1.0, 5.0, 0.2])


@pytest.mark.parametrize(
    ("loss_of", "weighting"),
    [
        (cross_entropy, Weighting.DENOMINATOR),
        (lambda model, x, y: F.cross_entropy(model(x), y, CLASS_WEIGHTS), Weighting.DENOMINATOR),
        (lambda model, x, y: F.cross_entropy(model(x), y, ignore_index=0), Weighting.DENOMINATOR),
        (lambda model, x, y: F.cross_entropy(model(x), y, reduction="sum"), Weighting.SUM),
        (lambda model, x, y: F.cross_entropy(model(x), y, reduction="sum") / 12, Weighting.SUM),
        (lambda model, x, y: model(x).square().sum() * (1 / len(x)), Weighting.SAMPLES),
        (lambda model, x, y: F.cross_entropy(checkpoint(model, x, use_reentrant=False), y), Weighting.DENOMINATOR),
        (masked_mean, Weighting.DENOMINATOR),
        (under_autocast, Weighting.DENOMINATOR),
        (with_noise, Weighting.DENOMINATOR),
        (with_numpy_noise, Weighting.DENOMINATOR),
        (count_calls, Weighting.DENOMINATOR),
    ],
)
def test_finds_the_weighting_of_a_divisible_loss(loss_of, weighting):
    sharing = run_test(Net(), loss_of)
    assert (sharing.division, sharing.weighting, sharing.min_part) == (Division.PARTS, weighting, 1)


@pytest.mark.parametrize(
    "loss_of", [dice, in_batch_negatives, centered_reward, mixup, rare_mixup, usual_mixup, sum_with_penalty]
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_coupled_loss_keeps_its_batches_whole(loss_of, dtype):
    torch.manual_seed(0)
    sharing = run_test(Net().to(dtype), loss_of)
    assert sharing.division is Division.WHOLE
    assert "dividing a batch changes its gradient" in sharing.reason


def test_a_denominator_cannot_weight_several_micro_batches():
    assert run_test(Net(), masked_mean, num_microbatches=2).division is Division.WHOLE
    assert run_test(Net(), cross_entropy, num_microbatches=2).weighting is Weighting.SAMPLES


def test_16_bit_weights_may_round():
    assert run_test(Net().bfloat16(), cross_entropy).division is Division.PARTS


@pytest.mark.parametrize(
    ("loss_of", "cause"),
    [
        (update_codebook, "into codebook"),
        (replace_codebook, "into codebook"),
        (update_frozen_parameter, "into teacher"),
        (use_queue, "depends on earlier steps"),
    ],
)
@pytest.mark.parametrize("divides", [True, False])
def test_a_step_that_keeps_state_is_not_shared(loss_of, cause, divides):
    sharing = run_test(Net(), loss_of, divides=divides)
    assert sharing.division is Division.NOTHING
    assert cause in sharing.reason


def test_batch_norm_needs_large_parts_only_in_training_mode():
    model = Net(nn.BatchNorm1d(12))
    assert run_test(model, cross_entropy).min_part == 32
    assert model.body[1].training
    assert run_test(model.eval(), cross_entropy).min_part == 1


@pytest.mark.parametrize(
    "loss_of", [update_codebook, replace_codebook, update_frozen_parameter, count_calls, with_noise]
)
def test_the_test_changes_neither_the_model_nor_the_random_numbers(loss_of):
    model = Net(nn.BatchNorm1d(12))
    before = copy.deepcopy(model.state_dict())
    states = torch.get_rng_state(), random.getstate()
    run_test(model, loss_of)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), states[0])
    assert random.getstate() == states[1]


def test_findings_only_narrow():
    tokens = Sharing(weightings=(Weighting.DENOMINATOR,))
    either = Sharing(weightings=(Weighting.DENOMINATOR, Weighting.SAMPLES))
    assert Sharing().narrow(either).weighting is Weighting.DENOMINATOR
    assert either.narrow(Sharing()) == either
    assert either.narrow(tokens) == tokens
    assert tokens.narrow(Sharing(weightings=(Weighting.SUM,))).division is Division.WHOLE
    assert Sharing(division=Division.NOTHING, reason="state").narrow(tokens).reason == "state"
