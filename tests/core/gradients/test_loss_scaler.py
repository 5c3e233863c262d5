"""Tests of the dynamic loss scale, against `torch.amp.GradScaler`."""

import math

import pytest
import torch

from geartrain.common.errors import RunError
from geartrain.core.gradients.loss_scaler import LossScaler
from tests.core.task.parts import make_task


def after(overflows, scaler=None):
    scaler = scaler or LossScaler()
    for overflowed in overflows:
        scaler.update(overflowed)
    return scaler


def test_scale_equals_that_of_grad_scaler_in_every_step():
    reference = torch.amp.GradScaler("cpu")
    interval = reference.get_growth_interval()
    weight = torch.zeros(1, requires_grad=True)
    optimizer = torch.optim.SGD([weight])
    reference.scale(weight)
    scaler = LossScaler()
    for overflowed in [False, False, True, True, *[False] * (interval + 1), True]:
        assert scaler.scale == reference.get_scale()
        weight.grad = torch.tensor([math.inf if overflowed else 1.0])
        reference.unscale_(optimizer)
        reference.update()
        scaler.update(overflowed)
        assert scaler.overflowed == overflowed
    assert scaler.scale == reference.get_scale() == 2**14


def test_scale_doubles_after_each_interval():
    assert [after([False] * steps).scale for steps in (1999, 2000, 3999, 4000)] == [2**16, 2**17, 2**17, 2**18]


def test_resumed_scaler_keeps_its_scale_and_its_progress_toward_doubling():
    resumed = LossScaler()
    resumed.load_state_dict(after([True, True, *[False] * 1998]).state_dict())
    assert not resumed.overflowed
    assert after([False], resumed).scale == 2**14
    assert after([False], resumed).scale == 2**15


def test_run_stops_once_the_scale_is_below_the_smallest_float16():
    scaler = after([True] * 40)
    assert scaler.scale == 2**-24
    with pytest.raises(RunError):
        scaler.update(True)


@pytest.mark.parametrize(
    ("skipped", "applied", "is_noted"), [(0, 0, False), (1, 0, True), (2, 2, False), (3, 2, True), (2, 3, False)]
)
def test_note_appears_if_most_updates_were_skipped(skipped, applied, is_noted):
    notes = after([True] * skipped + [False] * applied).notes()
    assert [f"{skipped} of {skipped + applied}" in note for note in notes] == [True] * is_noted


@pytest.mark.parametrize("dtype", [None, torch.bfloat16, torch.float16])
def test_only_float16_is_scaled(dtype):
    assert (LossScaler.for_task(make_task(autocast=dtype)) is not None) == (dtype == torch.float16)
