"""Tests that simulated ranks match gloo, for single calls and for parallel training programs.

With two ranks, inputs are random and results are bitwise equal. With four, single calls use integers, so that summation
order does not matter, and are also bitwise equal. In training programs gloo sums in ring order and the simulator in
rank order. Sums of four float32 values then differ by at most three roundings (3 * 6e-8 of the largest partial sum),
which propagate over a few steps. The tolerance of 1e-6 relative plus 1e-7 absolute is ten times the observed error.
With a 16-bit hook, one rounding is 2^-11 of a gradient, and 5e-4 is ten times the observed error.

These tests share one file so that one process computes the references.
"""

import pytest
from geartrain.user_scripts.ranks.run import simulate_script

from geartrain.simulator.compute.models import Roofline
from tests.printed_text import assert_same_lines, without_speed
from tests.simulator.simulated.assertions import assert_same
from tests.simulator.simulated.collective_cases import CASES
from tests.simulator.simulated.conftest import CLUSTER, ROOT
from tests.simulator.simulated.programs import PROGRAMS
from tests.simulator.simulated.references import EXAMPLES
from tests.simulator.simulated.semantics import SEMANTICS

# Some calls are deprecated, and still must run.
pytestmark = [pytest.mark.extended, pytest.mark.multi, pytest.mark.filterwarnings("ignore")]

LOOSE_TOLERANCES = {"ddp_hook_fp16": 5e-4}


@pytest.mark.parametrize("name", [*CASES, *SEMANTICS])
@pytest.mark.parametrize("size", [2, 4])
def test_call_matches_gloo(size, name, gloo_results, simulated_results):
    for got, expected in zip(simulated_results(size, name), gloo_results(size, name), strict=True):
        assert_same(got, expected)
        assert not (isinstance(got, str) and "Traceback" in got), got


@pytest.mark.parametrize("name", PROGRAMS)
def test_two_ranks_equal_gloo_bit_for_bit(name, gloo_results, simulated_results):
    for got, expected in zip(simulated_results(2, name), gloo_results(2, name), strict=True):
        assert not isinstance(expected, str), expected
        assert_same(got, expected)


@pytest.mark.parametrize("name", PROGRAMS)
def test_four_ranks_equal_gloo_to_a_tolerance(name, gloo_results, simulated_results):
    for got, expected in zip(simulated_results(4, name), gloo_results(4, name), strict=True):
        assert not isinstance(expected, str), expected
        assert_same(got, expected, rtol=LOOSE_TOLERANCES.get(name, 1e-6), atol=LOOSE_TOLERANCES.get(name, 1e-7))


@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize("name", EXAMPLES)
def test_example_losses_match_torchrun(name, size, gloo, capsys):
    record = simulate_script(str(ROOT / "examples" / f"{name}.py"), [], CLUSTER, size, compute=Roofline())
    expected = [
        f"[{rank}] {line}"
        for rank in range(size)
        for line in (gloo / str(size) / f"{name}.{rank}.txt").read_text().splitlines()
    ]
    # Above two ranks gloo adds in another order (see above), and losses are printed with seven digits.
    printed = capsys.readouterr().out.splitlines()
    assert_same_lines(without_speed(printed), without_speed(expected), rtol=0.0 if size == 2 else 2e-6)
    assert all(log.end > 0 for log in record.logs)
