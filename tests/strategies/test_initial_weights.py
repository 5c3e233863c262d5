"""Strategies that sum the gradients of only a part of the model must also reject replicas that start out unequal."""

import itertools

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import StrategyError
from tests.item_tasks import ClickModel, tiny_item_task


def different_in_each_call(build_model):
    calls = itertools.count()

    def build():
        model = build_model()
        *_, last = model.parameters()
        nn.init.constant_(last, next(calls) / 100)
        return model

    return build


def table_task():
    return gt.Task(
        model=different_in_each_call(lambda: nn.Sequential(nn.EmbeddingBag(16, 4), nn.Linear(4, 1))),
        train_data=TensorDataset(torch.arange(16).view(8, 2)),
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )


def item_task():
    return tiny_item_task(model=different_in_each_call(ClickModel))


@pytest.mark.parametrize(
    ("strategy", "make_task"),
    [("msann", table_task), ("table_wise", table_task), ("cached_gear:encoder_workers=1", item_task)],
)
def test_unequal_replicas_are_rejected(strategy, make_task):
    with pytest.raises(StrategyError, match="different weights"):
        gt.train(make_task(), strategy=strategy, workers=3, batch=6, steps=1, engine="simulated", cluster="ethernet-1g")
