"""Checks the core interfaces' members and signatures against a snapshot, so that a change is deliberate.

GEARTRAIN_REWRITE_DOCS=1 writes the snapshot.
"""

import inspect
import json
import os
from pathlib import Path

from geartrain.comm.codecs.base import Codec
from geartrain.comm.exchange.aggregators import Aggregator
from geartrain.comm.exchange.base import Exchange
from geartrain.core.context import Context
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.worker import Service, Worker

SNAPSHOT = Path(__file__).with_name("contracts.json")
CONTRACTS = {kind.__name__: kind for kind in (Strategy, Worker, Service, Context, Task, Codec, Exchange, Aggregator)}


def members(kind):
    """Public names of a class, methods with their parameters."""
    names = dict.fromkeys([*inspect.get_annotations(kind), *vars(kind)])
    return [_format_member(name, vars(kind).get(name)) for name in names if not name.startswith("_")]


def _format_member(name, member):
    if not inspect.isfunction(member):
        return name
    return f"{name}({', '.join(list(inspect.signature(member).parameters)[1:])})"


def test_interfaces_match_the_snapshot():
    found = {name: sorted(members(kind)) for name, kind in CONTRACTS.items()}
    if os.environ.get("GEARTRAIN_REWRITE_DOCS"):
        SNAPSHOT.write_text(json.dumps(found, indent=2) + "\n")
    assert found == json.loads(SNAPSHOT.read_text())
