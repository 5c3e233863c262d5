"""Tests of the warnings of a task's trial run."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.training.task.dry_run import COUPLED_SAMPLES_NOTE, validate_task


def contrastive(model, batch):
    return F.cross_entropy(model(batch[0]) @ model(batch[1]).T, torch.arange(len(batch[0])))


def regression(model, batch):
    return F.mse_loss(model(batch[0]), batch[1])


def denoising(model, batch):
    return F.mse_loss(model(batch[0] + torch.randn_like(batch[0])), batch[0])


@pytest.mark.parametrize(("loss", "notes"), [(contrastive, (COUPLED_SAMPLES_NOTE,)), (regression, ()), (denoising, ())])
def test_only_a_loss_that_couples_samples_gets_a_note(loss, notes):
    task = gt.Task(
        model=lambda: nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout()),
        train_data=TensorDataset(*torch.randn(2, 8, 4, generator=torch.Generator().manual_seed(0))),
        loss=loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    assert validate_task(task, 8, splits_batch=True) == notes
