"""Runs the doctests of the public API."""

import doctest
from importlib import import_module

import pytest


@pytest.mark.parametrize("name", ["check", "compare", "plan", "predict", "run", "sweep"])
def test_examples(name):
    found = doctest.testmod(import_module(f"geartrain.api.{name}"))
    assert found.attempted and not found.failed
