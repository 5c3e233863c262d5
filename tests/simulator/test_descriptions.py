"""Tests the lookup of cost models, search spaces and claims by the type of a strategy."""

import pkgutil
import subprocess
import sys
from dataclasses import dataclass

import cloudpickle
import pytest

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.common.parts import part_entry_points
from geartrain.strategies import parse

USER_CODE = """
from dataclasses import dataclass
import geartrain as gt

@dataclass(frozen=True, kw_only=True)
class Mine(gt.DDP):
    name = "mine"

@gt.describes(Mine)
class MineCostModel(gt.CostModel):
    strategy: Mine

    def step_cost(self):
        return self.strategy.bucket_size
"""


@pytest.mark.parametrize("kind", [gt.CostModel, gt.SearchSpace, gt.Claims])
def test_entry_points_name_each_strategy_by_its_defining_module(kind):
    """After a strategy has moved, a stale name would silently give it the defaults."""
    entries = part_entry_points(kind.group)
    assert entries
    for name, reference in entries.items():
        description = pkgutil.resolve_name(reference)
        assert issubclass(description, kind)
        assert kind.registered_for(pkgutil.resolve_name(name)) is description


def test_each_kind_comes_from_the_nearest_class_that_has_one():
    class Parent(gt.DDP):
        pass

    class Child(Parent):
        pass

    assert gt.SearchSpace.of(Child()).options["delay"] == (0, 1)

    @gt.describes(Parent)
    class ParentSearchSpace(gt.SearchSpace):
        @property
        def options(self):
            return {"delay": (7,)}

    @gt.describes(Child)
    class ChildClaims(gt.Claims):
        matches_single_process = False

    assert gt.SearchSpace.of(Child()).options == {"delay": (7,)}
    assert gt.SearchSpace.registered_for(Child) is None
    assert gt.SearchSpace.of(gt.DDP()).options["delay"] == (0, 1)
    assert not gt.Claims.of(Child()).matches_single_process
    assert gt.Claims.of(Parent()).matches_single_process
    assert gt.CostModel.of(Child()).is_analytical


@pytest.mark.parametrize(
    ("kind", "member"), [(gt.CostModel, "cost"), (gt.SearchSpace, "search_space"), (gt.Claims, "equivalences")]
)
def test_member_on_the_strategy_is_rejected_instead_of_ignored(kind, member):
    strategy_type = type("Mine", (gt.DDP,), {member: None})
    with pytest.raises(StrategyError, match=member):
        kind.of(strategy_type())


def test_option_may_be_named_cost():
    @dataclass(frozen=True, kw_only=True)
    class Mine(gt.DDP):
        cost: int = 1

    assert gt.CostModel.of(Mine()).is_analytical


def test_decorator_rejects_wrong_arguments():
    with pytest.raises(StrategyError):
        gt.describes(gt.DDP())
    with pytest.raises(StrategyError):
        gt.describes(gt.DDP)(dict)


def test_description_follows_a_users_class_to_another_process(tmp_path):
    path = tmp_path / "mine.py"
    path.write_text(USER_CODE)
    notebook = {"__name__": "__main__"}
    exec(USER_CODE, notebook)
    strategies = [parse(f"{path}:Mine:bucket_size=1KiB"), notebook["Mine"](bucket_size=2048)]
    script = (
        "import pickle, sys, geartrain as gt\n"
        "for strategy in pickle.load(sys.stdin.buffer):\n"
        "    print(gt.CostModel.of(strategy).step_cost())"
    )
    output = subprocess.check_output([sys.executable, "-c", script], input=cloudpickle.dumps(strategies))
    assert output.split() == [b"1024", b"2048"]
