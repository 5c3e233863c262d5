"""Fixed workers train the model of a plain loop, or refuse a loss that depends on how a batch is divided."""

import random
from functools import partial

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import IterableDataset, TensorDataset

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.common.sharing import Division
from geartrain.core.task import trials
from geartrain.core.task.sharing import fixed_sharing
from geartrain.core.task.splitting import has_coupled_loss, may_communicate

BATCH = 16
STEPS = 4
_generator = torch.Generator().manual_seed(0)
INPUTS = torch.randn(BATCH * STEPS, 4, generator=_generator)
LABELS = torch.randint(3, (BATCH * STEPS,), generator=_generator)
CLASS_WEIGHTS = torch.tensor([1.0, 5.0, 0.2])

train = partial(gt.train, strategy="ddp", workers=3, batch=BATCH, steps=STEPS, engine="simulated")


def mean(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def summed(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1], reduction="sum")


def sum_by_constant(model, batch):
    return model(batch[0]).square().sum() / BATCH


def class_weighted(model, batch):
    penalty = sum(parameter.square().sum() for parameter in model.parameters())
    return F.cross_entropy(model(batch[0]), batch[1], CLASS_WEIGHTS) + 0.01 * penalty


def padded(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1], ignore_index=0)


def masked(model, batch):
    mask = batch[0][:, :3] > 0
    return (model(batch[0]).square() * mask).sum() / mask.sum()


def contrastive(model, batch):
    return F.cross_entropy(model(batch[0]) @ model(batch[0] + 0.1).T, torch.arange(len(batch[0])))


def dice(model, batch):
    predicted, target = model(batch[0]).sigmoid(), F.one_hot(batch[1], 3)
    return 1 - 2 * (predicted * target).sum() / (predicted.sum() + target.sum())


def centered(model, batch):
    return (model(batch[0])[:, 0] * (batch[1] - batch[1].float().mean())).mean()


def noisy(model, batch):
    return (F.dropout(model(batch[0])) - torch.randn(len(batch[0]), 3)).square().mean() * random.random()


def logging_loss(model, batch):
    loss = mean(model, batch)
    if dist.is_initialized() and dist.get_world_size() > 1:
        dist.all_reduce(loss.detach().clone())
    return loss


def summed_for_ddp(model, batch):
    return summed(model, batch) * (dist.get_world_size() if dist.is_initialized() else 1)


def make_task(loss, **options):
    arguments = {
        "model": lambda: nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3)),
        "train_data": TensorDataset(INPUTS, LABELS),
        "optimizer": lambda model: torch.optim.SGD(model.parameters(), 0.05),
    }
    return gt.Task(loss=loss, shuffle=False, **arguments | options)


def assert_equals_plain_loop(result, loss, num_microbatches=1):
    task = make_task(loss)
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    losses = {}
    for step, rows in enumerate(torch.arange(BATCH * STEPS).split(BATCH), start=1):
        optimizer.zero_grad()
        total = sum(loss(model, (INPUTS[part], LABELS[part])) for part in rows.chunk(num_microbatches))
        (total / num_microbatches).backward()
        optimizer.step()
        losses[step] = total.item() / num_microbatches
    torch.testing.assert_close(result.model.state_dict(), model.state_dict())
    assert result.quality.losses == pytest.approx(losses, rel=1e-4)


@pytest.mark.extended_unless(strategy=["ddp:num_microbatches=2"])
@pytest.mark.parametrize("strategy", ["ddp:num_microbatches=2", "fsdp", "parameter_server"])
@pytest.mark.parametrize("loss", [summed, sum_by_constant, class_weighted, padded, masked])
def test_a_loss_needs_no_declaration(loss, strategy):
    assert_equals_plain_loop(train(make_task(loss), strategy=strategy), loss)


@pytest.mark.parametrize(
    ("strategy", "workers"),
    [("ddp:num_microbatches=4", 1), ("pipeline:num_microbatches=2", 2), ("local_sgd:period=1", 2)],
)
def test_every_division_of_a_batch_is_weighted(strategy, workers):
    task = make_task(summed, eval_data=TensorDataset(INPUTS, LABELS), eval_batch_size=len(INPUTS))
    result = train(task, strategy=strategy, workers=workers)
    assert_equals_plain_loop(result, summed)
    assert result.quality.metrics["loss"] == pytest.approx(summed(result.model, (INPUTS, LABELS)).item(), rel=1e-4)


@pytest.mark.extended
def test_worker_processes_weight_their_losses_too():
    assert_equals_plain_loop(train(make_task(class_weighted), workers=2, engine="real", device="cpu"), class_weighted)


@pytest.mark.parametrize("loss", [contrastive, dice, centered])
def test_a_loss_that_fails_is_not_divided(loss):
    with pytest.raises(ConfigurationError, match="coupled_loss=False"):
        train(make_task(loss))
    assert_equals_plain_loop(train(make_task(loss), strategy="ddp:num_microbatches=4", workers=2), loss, 4)
    assert_equals_plain_loop(train(make_task(loss, coupled_loss=False), workers=2), loss, 2)


def test_a_declared_coupled_loss_is_not_divided():
    with pytest.raises(ConfigurationError, match="declares a coupled loss"):
        train(make_task(mean, coupled_loss=True))


def test_a_loss_that_corrects_for_its_workers_is_left_alone():
    assert_equals_plain_loop(train(make_task(summed_for_ddp), workers=2), summed)


def test_batch_norm_stays_per_worker():
    task = make_task(mean, model=lambda: nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)))
    assert fixed_sharing(task, 8).division is Division.PARTS


class WarmingUp(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.calls = 0

    def forward(self, inputs):
        self.calls += 1
        return super().forward(inputs) * self.calls


def test_a_model_that_counts_its_calls_is_tested():
    assert fixed_sharing(make_task(summed, model=WarmingUp), 8).weightings == ("sum",)


def test_a_head_that_starts_at_zero_hides_nothing():
    def build():
        model = nn.Linear(4, 3, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def loss(model, batch):
        return mean(model, batch) + model(batch[0]).mean(0).square().sum()

    assert fixed_sharing(make_task(loss, model=build), 8).division is Division.WHOLE


class Sequences(IterableDataset):
    def __iter__(self):
        return ({"rows": INPUTS[index : index + 1 + index % 3]} for index in range(60))


def stack_pairs(samples):
    """Like a collator for preferences, it puts two rows of each sample far apart. It also empties the samples."""
    rows = pad_sequence([sample.pop("rows") for sample in samples], batch_first=True).sum(1)
    return torch.cat([rows, rows.flip(1)])


@pytest.mark.parametrize("data", [Sequences(), list(Sequences())])
def test_samples_are_divided_before_they_are_collated(data, caplog):
    def preference(model, rows):
        chosen, rejected = model(rows)[:, 0].chunk(2)
        return -F.logsigmoid(chosen - rejected).mean()

    task = make_task(preference, train_data=data, collate_fn=stack_pairs)
    assert fixed_sharing(task, 8).division is Division.PARTS
    assert not caplog.records


def test_the_test_leaves_no_trace():
    def states():
        return torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()

    before = states()
    assert fixed_sharing(make_task(noisy), 8).division is Division.PARTS
    assert states() == before
    tested, declared = (train(make_task(noisy, coupled_loss=value), workers=2) for value in (None, False))
    torch.testing.assert_close(tested.model.state_dict(), declared.model.state_dict(), rtol=0, atol=0)


def test_each_run_tests_once(monkeypatch):
    runs = []
    run = trials.TaskTrials.run
    monkeypatch.setattr(trials.TaskTrials, "run", lambda *args, **options: runs.append(1) or run(*args, **options))
    task = make_task(summed)
    train(task, workers=1)
    assert not runs
    train(task)
    gt.compare(task=task, strategies=["ddp", "fsdp"], workers=2, batch=BATCH, steps=STEPS, engine="simulated", jobs=1)
    assert len(runs) == 2


def test_a_loss_that_cannot_be_tested_is_not_divided():
    def picky(model, batch):
        assert len(batch[0]) != 6  # a part in the test
        return dice(model, batch)

    def unrepeatable(model, batch):
        return mean(model, batch) * np.random.default_rng().uniform(1, 2)

    for loss in (picky, unrepeatable):
        with pytest.raises(ConfigurationError, match=r"(?s)could not be tested.*coupled_loss=False"):
            train(make_task(loss), workers=2)
    assert_equals_plain_loop(train(make_task(picky), strategy="ddp:num_microbatches=2", workers=2), picky, 2)


@pytest.mark.parametrize("loss", [mean, summed, noisy, contrastive, logging_loss])
def test_losses_are_classified(loss):
    task = make_task(loss)
    model = task.build_model(0)
    assert has_coupled_loss(task, model) == (loss is contrastive)
    assert may_communicate(task, model) == (loss is logging_loss)
