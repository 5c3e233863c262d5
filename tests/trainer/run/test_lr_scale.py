"""Tests of the training option `lr_scale`, on a weight that falls by the learning rate in each step."""

import tomllib

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import ConfigurationError

SIMULATED = {"engine": "simulated", "cluster": "ethernet-10g", "evaluate": False}


def zero_weight():
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


TASK = gt.Task(
    model=zero_weight,
    train_data=list(torch.ones(64, 1)),
    loss=lambda model, batch: model(batch).mean(),
    optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=1.0),
    lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5),
)


@pytest.mark.extended
@pytest.mark.parametrize(("given", "expected"), [(4, 4), (None, 4), (8, 8), (1, 1)])
def test_resumed_run_applies_the_saved_or_the_new_scale_once(tmp_path, given, expected):
    first = gt.train(TASK, steps=2, lr_scale=4, out=tmp_path, **SIMULATED)
    assert first.model.weight.item() == pytest.approx(-4 * (1 + 0.5))
    resumed = gt.train(TASK, steps=4, lr_scale=given, out=tmp_path, resume=True, **SIMULATED)
    assert resumed.model.weight.item() == pytest.approx(-6 - expected * (0.25 + 0.125))
    assert tomllib.loads((tmp_path / "run.toml").read_text(encoding="utf-8"))["lr_scale"] == expected


@pytest.mark.extended
def test_scale_applies_to_each_of_many_models(tmp_path):
    tasks = {"plain": TASK, "halved": TASK.with_lr_scale(0.5)}
    gt.train_many(tasks, steps=2, lr_scale=4, out=tmp_path, **SIMULATED)
    results = gt.train_many(tasks, steps=3, out=tmp_path, resume=True, **SIMULATED).results
    assert [result.model.weight.item() for result in results.values()] == pytest.approx([-7, -3.5])


@pytest.mark.parametrize("scale", [0, -1, float("nan"), float("inf"), "2", True])
def test_invalid_scale_is_refused(scale):
    with pytest.raises(ConfigurationError, match="lr_scale"):
        gt.train(TASK, steps=1, lr_scale=scale, **SIMULATED)
