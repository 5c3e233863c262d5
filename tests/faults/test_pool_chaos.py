"""Random faults under look-ahead, through `geartrain run` and `join`: three in CI, and 55 in `make soak`."""

import pytest

from tests.faults.test_elastic import import_chaos_test

CI_FAULTS = 3
CI_SEED = 1


@pytest.fixture
def chaos():
    return import_chaos_test("pool_chaos")


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_a_users_loop_survives_a_few_faults(chaos, tmp_path):
    [outcome] = chaos.run_faults(CI_FAULTS, tmp_path, CI_SEED)
    assert outcome.problems() == []
    assert [fault.victim == chaos.MAIN for fault, _ in outcome.pauses] == [False, True, False]


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.timeout(3600)
def test_a_users_loop_survives_every_kind_of_fault(chaos, tmp_path):
    outcomes = chaos.run_faults(chaos.DEFAULT_FAULTS, tmp_path)
    assert [problem for outcome in outcomes for problem in outcome.problems()] == []
    assert {fault.kind for outcome in outcomes for fault, _ in outcome.pauses} == set(chaos.KINDS)
