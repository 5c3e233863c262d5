"""The benchmark of commands leaves none out."""

import inspect

import pytest

import geartrain as gt
from benchmarks.speed.commands.benchmark import CASES, HEADER, measure
from geartrain.cli.app import COMMANDS


@pytest.mark.extended
def test_every_command_and_function_has_a_case():
    functions = {name for name in gt.__all__ if name.islower() and inspect.isfunction(getattr(gt, name))}
    functions.remove("describes")  # a decorator that adds an entry to a dictionary
    expected = {f"gt.{name}" for name in functions} | {f"geartrain {name}" for name in COMMANDS}
    assert {case.interface for case in CASES} == expected


@pytest.mark.extended
def test_a_case_gives_a_row():
    (row,) = measure(next(case for case in CASES if case.interface == "gt.export"), quick=True)
    assert len(row) == len(HEADER.titles) and float(row[-1]) > 0
