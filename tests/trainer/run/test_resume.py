"""Tests of which checkpoint a run resumes from, and of the history that it recovers."""

import json

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.trainer.run.resume import History, describe_interruption, recover_history, with_resume_point
from geartrain.trainer.run.startup import Startup
from tests.checkpoint.parts import make_checkpoint, make_logs, make_metadata


@pytest.mark.parametrize(
    ("own", "others", "expected", "num_notes"),
    [
        ([], [], None, 0),
        ([1, 2], [[5]], (0, 2), 0),
        ([1, -2], [[5]], (0, 1), 1),
        ([-1, -2], [[5]], None, 2),
        ([], [[], [9], [3, 10], [10], [4], []], (3, 10), 0),
        ([], [[-9], [3, -4]], (2, 3), 2),
    ],
)
def test_other_runs_count_only_if_the_run_has_no_checkpoint(own, others, expected, num_notes, tmp_path):
    """Each list has the steps of a run's checkpoints. The negative ones are damaged."""
    folders = []
    for index, steps in enumerate([own, *others]):
        folders.append(tmp_path / str(index))
        for step in steps:
            path = make_checkpoint(folders[-1] / "checkpoints", abs(step))
            if step < 0:
                (path / "checkpoint.json").unlink()
    startup = with_resume_point(Startup(notes=("earlier",)), folders[0], folders[1:])
    start = startup.checkpoint
    assert (start and (folders.index(start.path.parents[1]), start.step)) == expected
    assert len(startup.notes) == 1 + num_notes


def test_interruption_names_the_last_checkpoint(tmp_path):
    assert describe_interruption(None) != describe_interruption(tmp_path)
    paths = [make_checkpoint(tmp_path / "checkpoints", step) for step in (1, 2, 3)]
    assert [path.name in describe_interruption(tmp_path) for path in paths] == [False, False, True]


def test_history_up_to_the_checkpoint_is_collected_and_outlives_its_sources(tmp_path):
    result = {
        "losses": {1: 9, 2: 9, 3: 9, 4: 9},
        "evaluations": {2: {"score": 2}, 3: {"score": 3}, 4: {"score": 4}},
        "strategy_metrics": {"drift": {1: 9}, "norm": {2: 2, 3: 3, 4: 4}},
    }
    (tmp_path / "run.json").write_text(json.dumps({"quality": result}))
    checkpoints = tmp_path / "checkpoints"
    start = make_metadata(checkpoints, 3, log_checksums=make_logs(checkpoints, [2]))
    expected = History(
        losses={1: 9, 2: 3, 3: 9},
        evaluations={2: {"score": 2}, 3: {"score": 3}},
        strategy_metrics={"drift": {1: 9, 2: -2}, "norm": {2: 2, 3: 3}},
    )
    assert recover_history(tmp_path, start) == (expected, [])
    (tmp_path / "run.json").unlink()
    start = make_metadata(checkpoints, 3)
    assert recover_history(tmp_path, start) == (expected, [])
    (tmp_path / "run.json").write_text("damaged")
    with pytest.raises(ConfigurationError, match=r"run\.json"):
        recover_history(tmp_path, start)


def test_damaged_log_of_another_run_is_noted_and_the_rest_is_kept(tmp_path):
    other = tmp_path / "other"
    start = make_metadata(other, 3, log_checksums=make_logs(other, [1, 2, 3]))
    (other / "log" / "00000002-001.json").unlink()
    history, notes = recover_history(tmp_path / "new", start)
    assert history == History(losses={1: 2, 3: 4}, strategy_metrics={"drift": {1: -1, 3: -3}})
    assert len(notes) == 1
