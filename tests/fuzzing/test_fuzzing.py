"""Tests that commands and parsers accept or reject mutated inputs quickly and without a traceback.

`python -m tests.fuzzing` searches for new failures. Add the seeds that it prints to `REGRESSION_SEEDS`.
"""

import random
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from geartrain.common.errors import GeartrainError
from tests.fuzzing.commands import CASES, cpu_time_limit, run, write_comparison
from tests.fuzzing.parsers import PARSERS

REGRESSION_SEEDS = [
    ("compute", 132),
    ("configuration", 1),
    ("configuration", 117),
    ("strategy", 6732),
    ("workload", 96),
]
"""Inputs that once ended in a traceback, or never ended."""

PARSER_REGRESSION_SEEDS = {"checkpoints": [1180]}

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # a command may warn; elsewhere tests fail for it
EXIT_CODES = (0, 1, 2)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("fuzzing")


def check(name, seed, folder):
    args, code, output = run(CASES[name], random.Random(f"{name}/{seed}"), folder)
    assert code in EXIT_CODES and "Traceback" not in output, (args, code, output)
    assert "No such command" not in output, args
    assert code == 0 or output, f"{args} failed in silence"


@pytest.mark.parametrize(("name", "seed"), REGRESSION_SEEDS)
def test_regression_seeds_do_not_crash(name, seed, folder):
    check(name, seed, folder)


@pytest.mark.extended
@pytest.mark.parametrize("name", CASES)
@settings(max_examples=6)
@given(seed=st.integers(0, 2**32))
def test_commands_handle_mutated_inputs(name, folder, seed):
    check(name, seed, folder)


def read(name, seeds, folder):
    if name == "runs":
        write_comparison(folder / "runs")  # trains once, outside the time limit
    for seed in seeds:
        with cpu_time_limit(f"{name}/{seed}"), suppress(GeartrainError):
            PARSERS[name](random.Random(f"{name}/{seed}"), folder)


@pytest.mark.parametrize("name", PARSERS)
def test_parsers_handle_mutated_inputs(name, folder):
    read(name, [*range(30), *PARSER_REGRESSION_SEEDS.get(name, ())], folder)


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", PARSERS)
def test_parsers_handle_ten_thousand_mutated_inputs(name, folder):
    read(name, range(10_000 // len(PARSERS)), folder)


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", CASES)
@settings(max_examples=-(-10_000 // len(CASES)))
@given(seed=st.integers(0, 2**32))
def test_commands_handle_ten_thousand_mutated_inputs(name, folder, seed):
    check(name, seed, folder)
