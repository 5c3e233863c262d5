"""Tests that `Stateful` restores each kind of attribute."""

import copy
from dataclasses import dataclass

import pytest
import torch
from torch import nn

from geartrain.core.stateful import Stateful


class Holder(Stateful):
    saved = ("_value",)

    def __init__(self, value):
        self._value = value
        self.unsaved = value


@dataclass
class Counts:
    steps: int


def restore(saved, initial):
    holder = Holder(initial)
    holder.load_state_dict(copy.deepcopy(Holder(saved).state_dict()))
    assert holder.unsaved is initial
    return holder._value


def test_state_is_plain_data_under_names_without_underscores():
    assert Holder(Counts(3)).state_dict() == {"value": {"steps": 3}}
    assert Holder(Holder(3)).state_dict() == {"value": {"value": 3}}


@pytest.mark.parametrize(
    ("saved", "initial"),
    [
        (3, 0),
        (None, torch.ones(1)),
        (torch.ones(1), None),
        ([1, 2], [0]),
        ([torch.ones(1)], []),
        ([torch.ones(1), 2], [torch.zeros(1), None]),
        ((torch.ones(1), torch.ones(1)), (torch.zeros(1),)),
        (Counts(3), Counts(0)),
        (Counts, Counts),
    ],
)
def test_value_is_replaced(saved, initial):
    assert restore(saved, initial) == saved


def test_tensors_are_restored_in_place():
    weight = nn.Parameter(torch.zeros(2))
    assert restore(torch.tensor([1.0, 2.0]), weight) is weight
    assert weight.tolist() == [1, 2]
    bucket = torch.zeros(3)
    views = list(bucket.split(2))
    assert restore([torch.tensor([1.0, 2.0]), torch.tensor([3.0])], views) is views
    assert bucket.tolist() == [1, 2, 3]
    with pytest.raises(ValueError):
        restore([torch.ones(2)], views)


def test_generators_and_stateful_objects_are_restored_in_place():
    saved = torch.Generator().manual_seed(1)
    generator = torch.Generator().manual_seed(2)
    assert restore(saved, generator) is generator
    assert torch.rand((), generator=generator) == torch.rand((), generator=saved)
    inner = Holder(0)
    assert restore(Holder(3), inner) is inner
    assert inner._value == 3
