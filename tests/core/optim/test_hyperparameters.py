"""Tests of resuming with changed hyperparameters, against a plain PyTorch loop."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adagrad, Adam, AdamW, RMSprop, lr_scheduler
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.core.optim.hyperparameters import (
    changed_options,
    changed_rate,
    collect_applied_changes,
    describe_groups,
    is_defined_by_code,
    report_applied_change,
    sgd_momentum,
)

INPUTS = torch.linspace(-1, 2, 32).view(8, 4)


def make_task(optimizer, scheduler=None, **options):
    def build_optimizer(model):
        weights = [p for p in model.parameters() if p.dim() > 1]
        biases = [p for p in model.parameters() if p.dim() == 1]
        return optimizer([{"params": weights}, {"params": biases, "weight_decay": 0}], **options)

    return gt.Task(
        model=lambda: nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)),
        train_data=TensorDataset(INPUTS),
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=build_optimizer,
        lr_scheduler=scheduler,
    )


def train(task, steps, out, strategy="ddp"):
    return gt.train(task, strategy=strategy, workers=2, steps=steps, batch=8, out=out, resume=True, engine="simulated")


def plain_loop(first, second):
    """Train 3 steps with `first`, and 3 more with its optimizer state and the settings and schedule of `second`."""
    model = first.build_model(0)
    state = {}
    for task, start in ((first, 0), (second, 3)):
        optimizer = task.build_optimizer(model)
        scheduler = task.build_scheduler(optimizer)
        optimizer.state.update(state)
        for step in range(start + 3):
            optimizer.zero_grad()
            if step >= start:
                model(INPUTS).square().mean().backward()
            optimizer.step()
            if scheduler:
                scheduler.step()
        state = optimizer.state
    return model


def cosine(steps):
    return lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, steps, eta_min=0.001)


def warmup_and_decay(gamma):
    def build(optimizer):
        parts = [lr_scheduler.LinearLR(optimizer, total_iters=2), lr_scheduler.ExponentialLR(optimizer, gamma)]
        return lr_scheduler.SequentialLR(optimizer, parts, [2])

    return build


def one_cycle(max_lr):
    return lambda optimizer: lr_scheduler.OneCycleLR(optimizer, max_lr, total_steps=10)


def linear_decay(steps):
    return lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)


ADAMW = make_task(AdamW, cosine(8), lr=0.1)
CHANGES = {
    "lr": (ADAMW, make_task(AdamW, cosine(8), lr=0.02)),
    "betas": (ADAMW, make_task(AdamW, cosine(8), lr=0.1, betas=(0.5, 0.9), weight_decay=0.3)),
    "T_max": (ADAMW, make_task(AdamW, cosine(20), lr=0.1)),
    "momentum": (make_task(SGD, lr=0.1, momentum=0.9), make_task(SGD, lr=0.1, momentum=0.2)),
    "gamma": (make_task(SGD, warmup_and_decay(0.9), lr=0.1), make_task(SGD, warmup_and_decay(0.5), lr=0.1)),
    "max_lr": (make_task(Adam, one_cycle(0.1)), make_task(Adam, one_cycle(0.01))),
    "checkpoint": (make_task(SGD, linear_decay(6), lr=0.1), make_task(SGD, linear_decay(20), lr=0.1)),
    "lr_scheduler": (make_task(SGD, lr=0.1), make_task(SGD, cosine(8), lr=0.1)),
}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "before", "after"),
    [*((name, "ddp", "ddp") for name in CHANGES), ("lr", "ddp", "fsdp"), ("lr", "ps", "ps"), ("betas", "dear", "dear")],
)
def test_a_change_is_applied_and_reported(name, before, after, tmp_path):
    first, second = CHANGES[name]
    train(first, 3, tmp_path, before)
    result = train(second, 5, tmp_path, after)
    assert any(f"{name} from" in note for note in result.notes)
    result = train(second, 6, tmp_path, after)
    assert not any(f"{name} from" in note for note in result.notes)
    torch.testing.assert_close(result.model.state_dict(), plain_loop(first, second).state_dict())


@pytest.mark.parametrize(("task", "name"), [(make_task(SGD), "SGD"), (make_task(AdamW, amsgrad=True), "amsgrad")])
def test_a_change_that_needs_other_state_is_rejected(task, name, tmp_path):
    train(ADAMW, 1, tmp_path)
    with pytest.raises(ConfigurationError, match=name):
        train(task, 2, tmp_path)
    assert train(ADAMW, 2, tmp_path).resumed_from == 1


def describe(optimizer=SGD, scheduler=None, **options):
    built = optimizer([{"params": [torch.zeros(1)]}, {"params": [torch.zeros(1)]}], **options)
    return describe_groups(built, scheduler(built) if scheduler else None)


class Custom(lr_scheduler.StepLR):
    def __init__(self, optimizer, setting=None):
        super().__init__(optimizer, 1)
        self.setting = setting


def with_setting(value):
    return {"scheduler": partial(Custom, setting=value)}


def chained(*parts):
    return lambda optimizer: lr_scheduler.ChainedScheduler([part(optimizer) for part in parts])


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({"weight_decay": 0}, {"weight_decay": 0.0}, set()),
        ({"lr": 0.5}, {"lr": torch.tensor(0.5)}, set()),
        ({"lr": 0.5}, {"lr": 0.5 + 1e-12}, {"lr"}),
        ({"lr": torch.tensor(0.5)}, {"lr": torch.tensor(0.25)}, {"lr"}),
        ({}, {"maximize": True}, {"maximize"}),
        ({}, {"momentum": 0.5}, {"momentum"}),
        ({}, {"scheduler": lr_scheduler.LinearLR}, {"lr_scheduler"}),
        ({"scheduler": cosine(8)}, {"scheduler": cosine(8), "lr": 0.5}, {"lr"}),
        ({"optimizer": RMSprop, "momentum": 0.5}, {"optimizer": RMSprop, "momentum": 2}, {"momentum"}),
        ({"optimizer": Adagrad}, {"optimizer": Adagrad, "initial_accumulator_value": 1}, set()),
        ({"scheduler": warmup_and_decay(0.9)}, {"scheduler": warmup_and_decay(0.5)}, {"lr_scheduler[1].gamma"}),
        ({"scheduler": chained(Custom)}, {"scheduler": chained(Custom, Custom)}, {"lr_scheduler.parts"}),
        (with_setting(object()), with_setting(object()), set()),
        (with_setting(torch.ones(2)), with_setting(torch.zeros(2)), set()),
        (with_setting(torch.ones(1, device="meta")), with_setting(torch.ones(1, device="meta")), set()),
        (with_setting({"a": 1, "b": 2}), with_setting({"b": 2.0, "a": 1}), set()),
        (with_setting({"a": 1}), with_setting({"a": 2}), {"lr_scheduler.setting"}),
        (with_setting([1, 2]), with_setting((1.0, 2)), set()),
        (with_setting([1, 2]), with_setting([1, 3]), {"lr_scheduler.setting"}),
        (with_setting("cos"), with_setting("linear"), {"lr_scheduler.setting"}),
    ],
)
def test_exactly_the_changed_options_are_found(before, after, expected):
    assert changed_options(describe(**before)[0], describe(**after)[0]).keys() == expected


def test_option_of_one_group_does_not_change_the_other():
    before = describe(scheduler=partial(lr_scheduler.ReduceLROnPlateau, min_lr=[0, 0]))
    after = describe(scheduler=partial(lr_scheduler.ReduceLROnPlateau, min_lr=[0, 1e-4]))
    assert list(map(list, map(changed_options, before, after))) == [[], ["lr_scheduler.min_lrs"]]


@pytest.mark.parametrize("change", [{"momentum": 0.5}, {"centered": True}])
def test_rmsprop_cannot_gain_a_buffer(change):
    with pytest.raises(ConfigurationError):
        changed_options(describe(RMSprop)[0], describe(RMSprop, **change)[0])


@pytest.mark.parametrize(
    ("scheduler", "expected"),
    [
        (cosine(8), False),
        (warmup_and_decay(0.5), False),
        (linear_decay(8), True),
        (partial(lr_scheduler.MultiplicativeLR, lr_lambda=lambda step: 0.5), True),
        (Custom, True),
        (chained(cosine(8), Custom), True),
    ],
)
def test_schedule_is_defined_by_code_if_any_part_is_a_function_or_a_class_of_the_user(scheduler, expected):
    assert is_defined_by_code(scheduler(SGD([torch.zeros(1)]))) == expected


@pytest.mark.parametrize(("rates", "is_changed"), [([1, 2 + 1e-7], False), ([1, 2 + 1e-5], True), ([1], False)])
def test_rate_of_any_group_counts_as_changed_beyond_rounding(rates, is_changed):
    assert (changed_rate({"_last_lr": [1, 2]}, {"_last_lr": rates}) is not None) == is_changed


def test_only_changes_inside_the_block_are_collected():
    report_applied_change("before")
    with collect_applied_changes() as changes:
        report_applied_change("inside")
    report_applied_change("after")
    assert changes == ["inside"]


@pytest.mark.parametrize(("optimizer", "expected"), [(SGD, 0.75), (RMSprop, 0)])
def test_momentum_is_the_largest_of_sgd(optimizer, expected):
    groups = [{"params": [torch.zeros(1)], "momentum": momentum} for momentum in (0.5, 0.75, 0)]
    assert sgd_momentum(optimizer(groups)) == expected
