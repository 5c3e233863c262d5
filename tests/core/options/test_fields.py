"""Tests of option validation and of the `Stateful` mixin."""

from dataclasses import dataclass, fields
from typing import Annotated, Literal

import pytest
import torch
from torch import nn

from geartrain.common.errors import StrategyError
from geartrain.core.strategy_api import Count, Momentum, Positive, Proportion, Range, Size, Stateful, Strategy


@dataclass(frozen=True, kw_only=True)
class SampleStrategy(Strategy):
    name = "sample"

    period: Count = 4
    delay: int = 0
    levels: Annotated[int, Range(2, 9)] | None = None
    payload: Annotated[Size, Range(4, 1000)] = 8
    rate: Positive = 0.1
    kept: Momentum = 0.5
    density: Proportion | None = 0.01
    order: Literal["first", "last"] = "first"
    weights: tuple[int, ...] = (1, 2)


def test_valid_options_are_accepted_and_class_attributes_ignored():
    given = SampleStrategy(delay=0, levels=9, payload=4, kept=0.0, density=None, weights=(3,))
    assert str(given) == "sample:levels=9,payload=4B,kept=0.0,density=none,weights=(3,)"
    assert "name" not in [field.name for field in fields(SampleStrategy)]


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"period": 0}, "period=0 is too small; give 1 or more"),
        ({"delay": -1}, "delay=-1 is too small; give 0 or more"),
        ({"levels": 10}, "levels=10 is too large; give 2 to 9"),
        ({"payload": 1}, "payload=1 is too small; give 4 to 1000"),
        ({"rate": 0.0}, "rate=0.0 is too small; give a number above 0"),
        ({"rate": float("inf")}, "rate=inf is too large"),
        ({"kept": 1.0}, "kept=1.0 is too large; give 0 or more and below 1"),
        ({"density": 0}, "density=0 is too small; give a number above 0 and at most 1"),
        ({"order": "middle"}, "expected first or last"),
        ({"period": None}, "expected an integer"),
    ],
)
def test_invalid_option_error_lists_valid_values(settings, words):
    with pytest.raises(StrategyError) as caught:
        SampleStrategy(**settings)
    assert words in str(caught.value)


class StatefulComponent(Stateful):
    saved = ("_step", "flats", "_model", "_draws", "late")

    def __init__(self, step):
        self._step, self.flats, self.late = step, [torch.full((2,), float(step))], None
        self._model, self._draws = nn.Linear(1, 1), torch.Generator().manual_seed(step)


def test_stateful_round_trip_restores_attributes():
    one, other = StatefulComponent(3), StatefulComponent(5)
    one.late = torch.ones(1)
    kept = other.flats[0]
    other.load_state_dict(one.state_dict())
    assert list(one.state_dict()) == ["step", "flats", "model", "draws", "late"]
    assert other._step == 3 and other.flats[0] is kept and kept.tolist() == [3.0, 3.0]
    assert other.late is one.late and torch.equal(other._model.weight, one._model.weight)
    assert torch.equal(torch.rand(2, generator=other._draws), torch.rand(2, generator=one._draws))
