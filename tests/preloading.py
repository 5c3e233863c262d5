"""Lets the processes of all tests share one import of the large libraries.

A rank imports the module of its test, and with it libraries that take longer to load than the test takes to run.
Each pytest process has only one fork server, so whichever test starts it must preload them for all the others.
"""

import sys
from collections.abc import Iterable

import pytest

from geartrain.runtime.launch import local_launcher
from tests.tiers import tier_of

_SLOW_IMPORTS = (
    "pytest",
    "hypothesis",
    "scipy.stats",
    "torch_geometric",
    "transformers.modeling_utils",
    "peft",
    "datasets",
    "sentence_transformers",
    "geartrain.attach.attach",
    "geartrain.trainer.train",
    "geartrain.checkpoint.dcp",
    "geartrain.simulator.simulated.engine",
    "geartrain.strategies.model_parallel.execution.worker",
    "geartrain.elastic.node",
    "geartrain.integrations.transformers",
    "geartrain.integrations.lightning",
)

# Collecting imports none of these. Each node of tests/integrations/ would need five seconds for them.
_NODE_IMPORTS = (
    "nats",
    "geartrain.elastic.join",
    "geartrain.elastic.node",
    "geartrain.attach.elastic_steps",
    "geartrain.integrations.transformers",
    "geartrain.integrations.lightning",
)


def preload_used_libraries(items: Iterable[pytest.Item]) -> None:
    """Add the libraries that the selected tests use to those of the fork server."""
    used = [name for name in _SLOW_IMPORTS if name in sys.modules]
    if any(map(_starts_trainers, items)):
        used += _NODE_IMPORTS
    local_launcher.PRELOADED_MODULES = [*local_launcher.PRELOADED_MODULES, *used]


def _starts_trainers(item: pytest.Item) -> bool:
    """A test of the other environment may first add bitsandbytes to the path, which PEFT looks for only once."""
    if item.path.parent.name != "integrations" or item.get_closest_marker("newest_torch"):
        return False
    return tier_of(item) != "quick"
