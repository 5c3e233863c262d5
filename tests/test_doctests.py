"""Runs the docstring examples of every module in the package."""

import doctest
import re
from importlib import import_module
from pathlib import Path

import pytest

import geartrain
from geartrain.strategies import STRATEGY_REGISTRY

PACKAGE = Path(geartrain.__file__).parent
RUNNABLE_EXAMPLE = re.compile(r"^ *>>> (?!.*\+SKIP)", re.MULTILINE)
MODULES = sorted(
    ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")
    for path in PACKAGE.rglob("*.py")
    if RUNNABLE_EXAMPLE.search(path.read_text(encoding="utf-8"))
)
SLOW_MODULES = ("geartrain.compare.conformance.check", "geartrain.simulator.runs.predict")
MARKS = dict.fromkeys(SLOW_MODULES, pytest.mark.extended)


@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, ())) for name in MODULES])
def test_docstring_examples(name, workdir):
    failed, attempted = doctest.testmod(import_module(name), verbose=False)
    assert attempted and not failed


def test_strategies_and_public_functions_have_examples():
    strategies = {entry.kind.__module__ for entry in STRATEGY_REGISTRY.values()}
    api = {
        *SLOW_MODULES,
        "geartrain.compare.compare",
        "geartrain.simulator.runs.run",
    }
    assert {"geartrain.strategies.registry", *strategies, *api} <= set(MODULES)
