"""Runs the conformance suite on the example from docs/research/write-a-strategy.md, loaded as a user's file."""

import pickle
import re
from pathlib import Path

import pytest
import torch

from geartrain.common.errors import StrategyError, UnknownNameError
from geartrain.compare.conformance.claims import Claims
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from tests.conformance import test_conformance as suite
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import train
from tests.conformance.tasks import CurveFitTask, IntegerGradTask

PAGE = Path(__file__).parents[2] / "docs" / "research/write-a-strategy.md"


@pytest.fixture(scope="module")
def star(tmp_path_factory):
    path = tmp_path_factory.mktemp("own") / "star.py"
    path.write_text(re.search(r'^```python title="star.py"\n(.*?)^```$', PAGE.read_text(), re.M | re.S)[1])
    return f"{path}:Star"


@pytest.mark.parametrize("task", [CurveFitTask(), IntegerGradTask()], ids=lambda task: task.name)
def test_single_rank_matches_plain_loop(star, task):
    suite.test_single_rank_matches_plain_loop(star, task)


@pytest.mark.parametrize(
    "check",
    [
        suite.test_same_seed_same_history,
        suite.test_three_ranks_agree_with_one_process,
        suite.test_more_ranks_than_elements_in_some_tensors,
        suite.test_resuming_from_state_dict_matches_uninterrupted,
        suite.test_meta_tensors_take_the_same_time_and_bytes,
        suite.test_nonfinite_loss_stops_all_workers_in_same_step,
    ],
    ids=lambda check: check.__name__.removeprefix("test_"),
)
def test_passes_conformance_check(star, check):
    check(star)


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 2e-4), (torch.float64, 1e-12)], ids=str)
def test_matches_single_process_on_global_batch(star, dtype, tolerance):
    suite.test_matches_single_process_on_global_batch(star, dtype, tolerance)  # same tolerances as the suite


def test_digits_converges(star):
    suite.assert_converges(star, 2, Digits(), steps=120)


@pytest.mark.parametrize("workers", [1, 2, 3, 5])
def test_traffic_and_unused_frozen_tied_parameters(star, workers):
    suite.test_traffic_matches_analytical_model(star, workers)
    suite.test_unused_frozen_and_tied_parameters(star, workers)


def test_declared_equivalences_hold(star):
    for limit in Claims.of(parse(star)).equivalences():
        for workers in (1, 2, 4):
            suite.test_declared_equivalences_hold(limit, workers)


def test_close_removes_hooks_and_gradients(star):
    for result in train(SIMULATED, parse(star), IntegerGradTask(awkward=True), 2):
        assert result["hooks"] == 0 and result["gradients"] == 0


@pytest.mark.multi
def test_real_processes_load_strategy_file(star):
    real, simulated = (train(engine, parse(star), IntegerGradTask(), 2) for engine in (real_engine(), SIMULATED))
    assert suite.equal(real[0]["weights"], simulated[0]["weights"])


def test_user_strategy_is_picklable(star):
    assert pickle.loads(pickle.dumps(parse(star))) == parse(star)


def test_invalid_user_strategy_raises(star, tmp_path):
    path = star.removesuffix(":Star")
    with pytest.raises(UnknownNameError, match=r"'Sta'.*'Star'"):
        parse(f"{path}:Sta")
    with pytest.raises(StrategyError, match="does not exist"):
        parse(f"{tmp_path}/none.py:Star")
    taken = tmp_path / "taken.py"
    taken.write_text(
        "from geartrain.strategies.data_parallel.single import Single\n\n\nclass Mine(Single):\n    pass\n"
    )
    with pytest.raises(StrategyError, match=r"'single'.*built-in"):
        parse(f"{taken}:Mine")
