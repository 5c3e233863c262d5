"""Each process that a launcher starts is a rank. One launch runs all scenarios, and outlives their errors."""

import json
import sys
from pathlib import Path

import pytest

from geartrain.core.task.fingerprint import CHANGED_DATA_NOTE
from tests.runtime.launch.forked_programs import run_forked_together
from tests.runtime.launch.launching import free_port, srun, srun_variables

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(600), pytest.mark.xdist_group("processes")]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("launch")
    port = free_port()
    variables = [srun_variables(rank, tasks=3, port=port) for rank in range(3)]
    processes = run_forked_together([Path(__file__).with_name("launched_script.py")], folder, variables, timeout=500)
    assert [process.returncode for process in processes] == [0, 0, 0], "\n".join(each.stderr for each in processes)
    return [json.loads((folder / f"rank-{rank}.json").read_text()) for rank in range(3)]


def values(ranks, scenario, key):
    for rank in ranks:
        assert isinstance(rank[scenario], dict), rank[scenario]
    return [rank[scenario][key] for rank in ranks]


@pytest.mark.parametrize("scenario", ["in_this_process", "server", "resized", "many", "own_group"])
def test_every_process_gets_the_weights_of_a_plain_loop(ranks, scenario):
    assert max(values(ranks, scenario, "error")) < 1e-6


def test_every_process_trains_and_the_first_calls_the_callbacks(ranks):
    assert values(ranks, "in_this_process", "steps") == [[0, 1, 2, 3]] * 3
    assert values(ranks, "in_this_process", "logged") == [[1, 2, 4], [], []]


def test_auto_measures_a_launch_on_one_machine_instead_of_predicting_a_short_run(ranks):
    assert all("Measured" in reasons for reasons in values(ranks, "auto", "reasons"))


def test_a_server_takes_a_process(ranks):
    assert values(ranks, "in_this_process", "workers") == [3] * 3
    assert values(ranks, "server", "workers") == [2] * 3


def test_streams_that_differ_are_shards_and_resume_in_place(ranks):
    assert values(ranks, "shards", "rows") == [list(range(rank, 48, 3)) for rank in range(3)]
    assert values(ranks, "shards", "warnings") == [[]] * 3


def test_a_run_that_resumes_with_other_shards_warns(ranks):
    assert values(ranks, "new_shards", "warnings") == [[CHANGED_DATA_NOTE]] * 3


def test_the_default_group_of_the_script_survives(ranks):
    assert values(ranks, "own_group", "total") == [3.0] * 3


def test_a_comparison_resumes_and_outlives_a_diverged_run(ranks):
    for rank in ranks:
        assert rank["comparison"] == [[3, False, None]] * 2 + [[3, True, None]] * 2
    assert values(ranks, "diverged", str(1e12)) == [True] * 3
    assert values(ranks, "diverged", "1.0") == [False] * 3


def test_a_value_may_exceed_the_limit_of_the_store(ranks):
    assert [rank["large_value"] for rank in ranks] == [9_000_000] * 3


@pytest.mark.parametrize(
    ("scenario", "named"),
    [
        ("steps", "steps: 4 on rank 0, 5 on rank 1"),
        ("out", "same path"),
        ("strategy", "fsdp on rank 2"),
        ("lr", "0.1 on rank 0, 1.1 on rank 1"),
        ("model", "bias"),
        ("loss", "loss"),
        ("train_data", "train_data"),
        ("eval_data", "eval_data"),
        ("too few", "4 processes"),
        ("unread shard", "only 2"),
        ("one fails", "weights.bin"),
        ("overwrite", "overwrite"),
    ],
)
def test_every_process_gets_an_error_that_names_the_cause(ranks, scenario, named):
    for rank in ranks:
        assert rank[scenario].startswith(("ConfigurationError", "TaskError")) and named in rank[scenario]


@pytest.mark.slow
def test_strategies_with_background_tasks_leave_processes_that_can_go_on_and_exit(tmp_path):
    strategies = ["switchml", "bytescheduler", "ampnet", "inter_op", "async_sgd", "adpsgd"]
    command = [sys.executable, Path(__file__).with_name("resizing_script.py"), *strategies]
    for process in srun(command, tmp_path, tasks=3, port=free_port()):
        text, errors = process.communicate(timeout=500)
        assert process.returncode == 0, errors
        assert [json.loads(line).get("steps") for line in text.splitlines()] == [2] * len(strategies)
