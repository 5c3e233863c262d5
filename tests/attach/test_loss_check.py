"""Losses that a divided batch would change are reported, and ordinary ones are not."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import geartrain as gt
from geartrain.common.errors import GeartrainError
from geartrain.core.task.loss_check import LossCheck
from tests.trainer.loops import run

LOSSES = [
    lambda x, weight: x.sum(),
    lambda x, weight: -x.mean(1).sum(0).double(),
    lambda x, weight: F.cross_entropy(x, x.argmax(1), reduction="sum") / 3 * torch.tensor(1024.0),
    lambda x, weight: F.binary_cross_entropy_with_logits(x, torch.ones_like(x), reduction="sum"),
    lambda x, weight: x.mean() - torch.tensor(2.0) * x.exp().sum(),
    lambda x, weight: x.sum(1).mean(),
    lambda x, weight: x.mean(0).sum(),
    lambda x, weight: x.sum() / len(x),
    lambda x, weight: x.sum() * (1 / len(x)),
    lambda x, weight: (x / len(x)).sum(),
    lambda x, weight: x.sum() / x.square().sum(),
    lambda x, weight: F.kl_div(x, torch.ones_like(x), reduction="batchmean"),
    lambda x, weight: F.cross_entropy(x, x.argmax(1), label_smoothing=0.6),
    lambda x, weight: F.cross_entropy(x, torch.ones_like(x)),
    lambda x, weight: F.mse_loss(x, torch.ones_like(x)) + weight.square().sum(),
]


@pytest.mark.parametrize("size", [2, 5])
@pytest.mark.parametrize("loss", LOSSES)
def test_a_sum_is_a_loss_that_changes_when_the_batch_is_repeated(loss, size):
    weight = nn.Parameter(torch.linspace(-1, 2, 70).view(10, 7))
    outputs = torch.ones(size, 10) @ weight
    is_sum = not torch.isclose(loss(outputs, weight), loss(outputs.repeat(2, 1), weight))
    assert LossCheck(nn.ParameterList([weight]), 3).is_sum(loss(outputs, weight), size) == is_sum


def test_the_job_refuses_a_sum_until_the_reduction_is_declared():
    def train(reduction):
        model = nn.Linear(3, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with gt.attach(model, optimizer, strategy="ddp") as job:
            for _ in job.steps(1, batch_size=8, loss_reduction=reduction):
                model(torch.ones(len(job.share), 3)).sum().backward()
                optimizer.step()

    backward = torch.autograd.backward
    with pytest.raises(GeartrainError, match="loss_reduction"):
        run(lambda ctx: train(None))
    run(lambda ctx: train("mean"))
    assert torch.autograd.backward is backward


class Layers(nn.Module):
    """Every size equals that of the batch, so that shapes alone tell nothing."""

    def __init__(self, size):
        super().__init__()
        self.first = nn.Linear(size, size)
        self.second = nn.Linear(size, size, bias=False)
        self.frozen = nn.Linear(size, size, bias=False).requires_grad_(False)
        self.tokens = nn.Embedding(size, size)
        self.positions = nn.Embedding(size, size)
        self.attention = nn.TransformerEncoderLayer(size, 2, size, dropout=0.0, batch_first=True)
        self.rnn = nn.LSTM(size, size)
        self.classes = torch.randn(size, size)

    def text(self, x):
        return self.tokens(ids(x)) + self.positions(torch.arange(x.shape[1]))[None]


def ids(x):
    return (x.abs() * 100).long() % x.shape[1]


def padded_ids(x):
    return ids(x).masked_fill(x > 0.3, -100)


def diagonal_loss(table):
    return F.cross_entropy(table, torch.arange(len(table)))


def two_view_loss(model, x):
    views = F.normalize(model.first(torch.cat([x, x.sin()])))
    return F.cross_entropy(views @ views.T - 9 * torch.eye(len(views)), torch.arange(len(views)).roll(len(x)))


def masked_mean(errors, mask):
    return (errors * mask).sum() / mask.sum()


ORDINARY = {
    "classifier": lambda m, x: F.cross_entropy(m.second(m.first(x).relu()), x.argmax(1), label_smoothing=0.1),
    "frozen head": lambda m, x: m.frozen(m.first(x)).square().mean(),
    "fixed classes": lambda m, x: F.cross_entropy(m.first(x) @ (2 * m.classes), x.argmax(1)),
    "cosine classifier": lambda m, x: (F.normalize(m.first(x)) @ F.normalize(m.second.weight).T).square().mean(),
    "low rank": lambda m, x: F.linear(m.first(x), m.second.weight @ m.first.weight).square().mean(),
    "language model": lambda m, x: F.cross_entropy(m.second(m.attention(m.text(x))).flatten(0, 1), ids(x).flatten()),
    "rnn": lambda m, x: m.rnn(m.text(x).transpose(0, 1))[0].mean(0).square().mean(),
    "paired towers": lambda m, x: F.cosine_similarity(m.first(x), m.second(x)).mean(),
    "mean of each text": lambda m, x: ((m.first(x) * (x < 1)).sum(1) / (x < 1).sum(1)).mean(),
    "weight penalty": lambda m, x: m.first(x).square().sum() / len(x) + m.first.weight.square().sum() / 3,
}
COUPLED = {
    "clip": lambda m, x: diagonal_loss(m.first(x) @ m.second(x).T),
    "constant keys": lambda m, x: diagonal_loss(m.first(x) @ x.flip(1).T),
    "einsum": lambda m, x: diagonal_loss(torch.einsum("nd,md->nm", m.first(x), m.second(x))),
    "two views": two_view_loss,
    "cosine": lambda m, x: diagonal_loss(F.cosine_similarity(m.first(x)[:, None], m.second(x)[None], dim=2)),
    "distances": lambda m, x: diagonal_loss(-torch.cdist(m.first(x), m.second(x))),
    "ranking": lambda m, x: F.softplus(m.first(x)[:, :1] - m.first(x)[:, 0]).mean(),
    "covariance": lambda m, x: (m.first(x)[:, :5].T @ m.second(x)[:, :5] / len(x)).square().mean(),
}
UNCOUNTED = {
    "ignore_index": lambda m, x: F.cross_entropy(m.text(x).flatten(0, 1), padded_ids(x).flatten()),
    "classes first": lambda m, x: F.cross_entropy(m.text(x).transpose(1, 2), padded_ids(x)) / 4,
    "masked sum": lambda m, x: masked_mean(m.first(x).square(), x > 0),
    "selected": lambda m, x: F.mse_loss(m.first(x)[x > 0], x[x > 0]),
    "class weights": lambda m, x: F.cross_entropy(m.first(x), x.argmax(1), weight=torch.linspace(0.1, 3, x.shape[1])),
}


@pytest.mark.parametrize("name", [*ORDINARY, *COUPLED, *UNCOUNTED])
def test_a_loss_is_reported_if_and_only_if_its_halves_give_another_gradient(name):
    loss = (ORDINARY | COUPLED | UNCOUNTED)[name]
    torch.manual_seed(0)
    model = Layers(8)
    batches = torch.randn(4, 8, 8)

    def gradient(value):
        parts = torch.autograd.grad(value, [model.first.weight, model.tokens.weight], materialize_grads=True)
        return torch.cat(parts)

    def can_divide(batch):
        halves = sum(loss(model, half) for half in batch.chunk(2)) / 2
        return torch.allclose(gradient(loss(model, batch)), gradient(halves), atol=1e-5)

    assert all(can_divide(batch) for batch in batches) == (name in ORDINARY)

    check = LossCheck(model)
    assert not any(check.is_sum(loss(model, batch), 8) for batch in batches)
    assert any(check.couples_samples(loss(model, batch), 8) for batch in batches) == (name in COUPLED)
    assert any(check.has_varying_count(loss(model, batch), 8) for batch in batches) == (name in UNCOUNTED)


def test_batches_that_each_have_their_own_length_are_ordinary():
    model = nn.Linear(3, 3)
    check = LossCheck(model)
    assert not any(check.has_varying_count(model(torch.ones(4, length, 3)).mean(), 4) for length in (5, 7, 9))


def test_a_sum_with_a_fixed_divisor_is_found_when_the_batch_size_changes():
    model = nn.Linear(3, 3)
    check = LossCheck(model)
    assert [check.is_sum(model(torch.ones(size, 3)).sum() / 64, size) for size in (8, 8, 4)] == [False, False, True]


def train_on_two_workers(loss, count=None, **options):
    def train(ctx):
        model = Layers(8)
        optimizer = torch.optim.SGD(model.parameters())
        rows = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
        with gt.attach(model, optimizer, strategy="ddp") as job:
            for batch in job.shard(torch.utils.data.DataLoader(rows, 16), **options):
                if count is not None:
                    job.set_loss_denominator(count(batch))
                loss(model, batch).backward()
                optimizer.step()

    run(train)


def test_the_job_refuses_a_coupled_loss_until_the_user_accepts_it():
    with pytest.raises(GeartrainError, match="coupled_loss=False"):
        train_on_two_workers(COUPLED["constant keys"])
    train_on_two_workers(COUPLED["constant keys"], coupled_loss=False)


def test_the_job_warns_until_the_tokens_are_counted():
    with pytest.warns(RuntimeWarning, match="set_loss_denominator"):
        train_on_two_workers(UNCOUNTED["masked sum"])
    train_on_two_workers(UNCOUNTED["masked sum"], count=lambda batch: (batch > 0).sum())
