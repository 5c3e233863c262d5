"""Runs the chaos test of `benchmarks.faults`: one fault of each kind in CI, and 100 random ones in `make soak`."""

import pytest

from benchmarks.faults.chaos import find_unshare_command, run_faults
from benchmarks.faults.plan import STRATEGIES, TARGETS, Fault, random_faults

pytestmark = [pytest.mark.multi, pytest.mark.xdist_group("processes")]

DDP, FSDP, DILOCO = STRATEGIES


def run_without_problems(plan, folder):
    if find_unshare_command() is None:
        pytest.skip("this user cannot create namespaces with unshare")
    outcomes = list(run_faults(plan, folder / "logs"))
    assert [outcome for outcome in outcomes if outcome.problems] == [], f"the nodes' output is in {folder}"
    return outcomes


CHOSEN_FAULTS = {
    DDP: [
        Fault("full disk", "shared", node=0, moment="step"),
        Fault("pre-emption", "worker", node=2, moment="step", step=3),
    ],
    FSDP: [
        Fault("join", "node", node=0, moment="step", step=3, elastic=True),
        Fault("pre-emption", "torchrun", node=1, moment="checkpoint", step=3, elastic=True),
    ],
    DILOCO: [
        Fault("kill", "worker", node=1, moment="checkpoint", step=3),
        Fault("link cut", "node", node=2, moment="step", step=3),
        Fault("freeze", "node", node=2, moment="step", elastic=True),
    ],
}
# FSDP changes its number of shards, and is compared with an undisturbed run. DiLoCo needs no such run.
ONE_OF_EACH_KIND = {
    FSDP: CHOSEN_FAULTS[FSDP],
    DILOCO: [Fault("full disk", "shared", node=0, moment="step"), *CHOSEN_FAULTS[DILOCO]],
}


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_trainings_recover_from_one_fault_of_each_kind(tmp_path):
    outcomes = run_without_problems(ONE_OF_EACH_KIND, tmp_path)
    assert [outcome.relaunched for outcome in outcomes] == [False, False, True, True, True, False]


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("strategy", "relaunched"), [(DDP, [True, True]), (FSDP, [False, False]), (DILOCO, [True, True, False])]
)
def test_training_recovers_from_chosen_faults(tmp_path, strategy, relaunched):
    outcomes = run_without_problems({strategy: CHOSEN_FAULTS[strategy]}, tmp_path)
    assert [outcome.relaunched for outcome in outcomes] == relaunched


@pytest.mark.slow
@pytest.mark.timeout(7200)
def test_trainings_recover_from_100_random_faults(tmp_path):
    assert len(run_without_problems(random_faults(100, seed=1), tmp_path)) == 100


def test_chosen_faults_cover_every_kind():
    for plan in (CHOSEN_FAULTS, ONE_OF_EACH_KIND):
        assert {fault.kind for faults in plan.values() for fault in faults} == set(TARGETS)


def test_random_faults_cover_every_kind_and_strategy():
    plan = random_faults(18, seed=0)
    assert plan == random_faults(18, seed=0)
    for strategy in STRATEGIES:
        assert {fault.kind for fault in plan[strategy]} == set(TARGETS)
