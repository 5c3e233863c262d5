"""Random faults under look-ahead, through `geartrain run` and `join`: two in CI, and 55 in `make soak`."""

import pytest

from tests.faults.test_elastic import import_chaos_test
from tests.tiers import slow


@pytest.fixture
def chaos():
    return import_chaos_test("pool_chaos")


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("seed", "kinds"),
    [
        (6, ["SIGTERM to the main node", "kill of the machine"]),
        slow(1, ["SIGTERM", "SIGTERM to the main node", "kill of the machine"]),
    ],
)
def test_a_users_loop_survives_a_few_faults(seed, kinds, chaos, tmp_path):
    [outcome] = chaos.run_faults(len(kinds), tmp_path, seed)
    assert outcome.problems() == []
    assert [fault.kind for fault, _ in outcome.pauses] == kinds


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.timeout(3600)
def test_a_users_loop_survives_every_kind_of_fault(chaos, tmp_path):
    outcomes = chaos.run_faults(chaos.DEFAULT_FAULTS, tmp_path)
    assert [problem for outcome in outcomes for problem in outcome.problems()] == []
    assert {fault.kind for outcome in outcomes for fault, _ in outcome.pauses} == set(chaos.KINDS)
