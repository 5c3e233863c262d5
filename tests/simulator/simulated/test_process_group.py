"""Tests that simulated ranks match gloo, for single calls and for parallel training programs.

With two ranks, inputs are random and results are bitwise equal. With four, single calls use integers, so that summation
order does not matter, and are also bitwise equal. In training programs gloo sums in ring order and the simulator in
rank order. Sums of four float32 values then differ by at most three roundings (3 * 6e-8 of the largest partial sum),
which propagate over a few steps. The tolerance of 1e-6 relative plus 1e-7 absolute is ten times the observed error.
With a 16-bit hook, one rounding is 2^-11 of a gradient, and 5e-4 is ten times the observed error.

These tests share one file so that one process computes the references.
"""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.simulator.simulated.assertions import assert_same
from tests.simulator.simulated.collective_cases import CASES
from tests.simulator.simulated.programs import PROGRAMS
from tests.simulator.simulated.run_cases import ALL_CASES
from tests.simulator.simulated.semantics import SEMANTICS

# Some calls are deprecated, and still must run.
pytestmark = [pytest.mark.extended, pytest.mark.multi, pytest.mark.filterwarnings("ignore")]

LOOSE_TOLERANCES = {"ddp_hook_fp16": 5e-4}
ROOT = Path(__file__).parents[3]
CLUSTER = load_cluster("ethernet-10g")


@pytest.fixture(scope="session")
def gloo(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder that holds the gloo reference results."""
    out = tmp_path_factory.mktemp("gloo")
    done = subprocess.run(
        [sys.executable, "-m", "tests.simulator.simulated.references", str(out)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return out


@pytest.fixture(scope="session")
def gloo_results(gloo: Path) -> Callable[[int, str], list[Any]]:
    """Return a lookup from (world size, case name) to the per-rank results on gloo."""
    loaded: dict[int, list[Any]] = {}

    def of(size: int, name: str) -> list[Any]:
        if size not in loaded:
            files = [gloo / str(size) / f"{rank}.pt" for rank in range(size)]
            loaded[size] = [torch.load(file, weights_only=False) for file in files]
        return [results[name] for results in loaded[size]]

    return of


def simulated_results(size: int, name: str) -> list[Any]:
    """Return the result of a case on each simulated rank."""

    def main(ctx):
        torch.manual_seed(0)
        return ALL_CASES[name](ctx.rank, size)

    return SimulatedEngine(timeout=30).run(main, CLUSTER, workers=size).results


@pytest.mark.parametrize("name", [*CASES, *SEMANTICS])
@pytest.mark.parametrize("size", [2, 4])
def test_call_matches_gloo(size, name, gloo_results):
    for got, expected in zip(simulated_results(size, name), gloo_results(size, name), strict=True):
        assert_same(got, expected)


@pytest.mark.parametrize("name", PROGRAMS)
def test_two_ranks_equal_gloo_bit_for_bit(name, gloo_results):
    for got, expected in zip(simulated_results(2, name), gloo_results(2, name), strict=True):
        assert not isinstance(expected, str), expected
        assert_same(got, expected)


@pytest.mark.parametrize("name", PROGRAMS)
def test_four_ranks_equal_gloo_to_a_tolerance(name, gloo_results):
    for got, expected in zip(simulated_results(4, name), gloo_results(4, name), strict=True):
        assert not isinstance(expected, str), expected
        assert_same(got, expected, rtol=LOOSE_TOLERANCES.get(name, 1e-6), atol=LOOSE_TOLERANCES.get(name, 1e-7))
