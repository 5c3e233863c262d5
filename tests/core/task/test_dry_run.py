"""Tests of the warnings of a task's trial run."""

import random

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import IterableDataset, TensorDataset

import geartrain as gt
from geartrain.common.errors import TaskError
from geartrain.core.task import dry_run
from geartrain.core.task.dry_run import UNSEEDED_STREAM_NOTE, validate_task


def regression(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


def small_model():
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout())


def make_task(loss=regression, model=small_model):
    return gt.Task(
        model=model,
        train_data=TensorDataset(*torch.randn(2, 8, 4, generator=torch.Generator().manual_seed(0))),
        loss=loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )


@pytest.mark.parametrize("is_trainable", [False, True])
@pytest.mark.parametrize("is_training", [False, True])
def test_pretrained_part_that_trains_in_eval_mode_gets_a_note(is_trainable, is_training):
    def model():
        backbone = nn.Sequential(nn.Linear(4, 4), nn.Dropout())
        backbone.save_pretrained = None
        return nn.Sequential(backbone.train(is_training).requires_grad_(is_trainable), nn.Linear(4, 4))

    is_noted = is_trainable and not is_training
    assert validate_task(make_task(model=model), 8) == (dry_run.EVAL_MODE_NOTE.format("0"),) * is_noted


def test_a_loss_that_leaves_gradients_is_rejected_if_the_batch_is_split():
    def loss(model, batch):
        regression(model, batch).backward()
        return regression(model, batch)

    assert validate_task(make_task(loss), 8) == ()
    with pytest.raises(TaskError):
        validate_task(make_task(loss), 8, splits_batch=True)


@pytest.mark.parametrize("is_seeded", [False, True])
def test_a_stream_whose_order_ignores_the_seed_gets_a_note(is_seeded):
    class Stream(IterableDataset):
        def __iter__(self):
            generator = random if is_seeded else random.Random()
            for value in generator.sample(range(1000), 1000):
                yield torch.full((4,), value / 1000), torch.zeros(4)

    task = gt.Task(
        model=small_model,
        train_data=Stream(),
        sync_batch_norm=True,
        loss=regression,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    assert validate_task(task, 8, splits_batch=True) == (() if is_seeded else (UNSEEDED_STREAM_NOTE,))


def test_loading_weights_gives_no_warning_about_the_meta_device(recwarn):
    weights = torch.nn.Linear(2, 2).state_dict()

    def load_model():
        model = torch.nn.Linear(2, 2)
        model.load_state_dict(weights)
        return model

    task = gt.Task(
        model=load_model,
        train_data=torch.utils.data.TensorDataset(torch.ones(4, 2)),
        loss=lambda model, batch: model(batch[0]).mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    gt.train(task, steps=1, batch=2, engine="simulated")
    assert not [warning for warning in recwarn if "meta" in str(warning.message)]
