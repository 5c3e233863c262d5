"""Checks the core interfaces' members and signatures against docs/decisions.md."""

import inspect
import re
from pathlib import Path

import pytest

from geartrain.comm.codecs.base import Codec
from geartrain.comm.exchange.aggregators import Aggregator
from geartrain.comm.exchange.base import Exchange
from geartrain.core.context import Context
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.worker import Service, Worker

PAGE = Path(__file__).parents[1] / "docs" / "decisions.md"
CONTRACTS = {kind.__name__: kind for kind in (Strategy, Worker, Service, Context, Task, Codec, Exchange, Aggregator)}


def table():
    """Contract -> the members in its row."""
    section = re.search(r"^## Core interfaces.*?(?=^## )", PAGE.read_text(encoding="utf-8"), re.M | re.S)[0]
    rows = re.findall(r"^\| `(\w+)` \| (.*?) \|", section, re.M)
    return {name: re.findall(r"`([^`]+)`", members) for name, members in rows}


def members(kind):
    """Public names of a class, methods with their parameters."""
    names = dict.fromkeys([*inspect.get_annotations(kind), *vars(kind)])
    return [_format_member(name, vars(kind).get(name)) for name in names if not name.startswith("_")]


def _format_member(name, member):
    if not inspect.isfunction(member):
        return name
    return f"{name}({', '.join(list(inspect.signature(member).parameters)[1:])})"


def test_all_contracts_are_in_the_table():
    assert set(table()) == set(CONTRACTS)


@pytest.mark.parametrize("name", CONTRACTS)
def test_interface_matches_documented_members(name):
    """Changing an interface requires updating the table."""
    assert sorted(table()[name]) == sorted(members(CONTRACTS[name]))
