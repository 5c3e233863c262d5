"""Tests of finding, verifying and deleting checkpoints, on small handwritten ones."""

import os
from pathlib import Path

import pytest

from geartrain.checkpoint import files
from geartrain.checkpoint.files import (
    find_last_valid_checkpoint,
    merge_earlier_logs,
    read_saved_logs,
    remove_checkpoint,
    remove_checkpoints_after,
)
from geartrain.common.errors import ConfigurationError, OutputError
from geartrain.common.input_files import file_checksum
from geartrain.common.storage import list_files, write_file
from geartrain.common.stored_formats import CHECKPOINT
from geartrain.core.trace.rank_log import RankLog, RunRecord
from tests.checkpoint.parts import StubStrategy, make_checkpoint, make_logs, make_metadata, saved_steps, sha256

RUN = {"strategy": "ddp", "seed": 0}


def is_accepted(check, *arguments):
    try:
        check(*arguments)
    except ConfigurationError:
        return False
    return True


@pytest.mark.parametrize("saved_is_independent", [False, True])
@pytest.mark.parametrize("is_independent", [False, True])
def test_strategy_may_differ_only_if_both_states_are_independent_of_the_layout(
    saved_is_independent, is_independent, tmp_path
):
    check = make_metadata(tmp_path, layout_independent=saved_is_independent).check_resumable
    strategy = StubStrategy(has_layout_independent_state=is_independent)
    assert is_accepted(check, RUN, strategy, 2, 0)
    assert is_accepted(check, RUN | {"strategy": "fsdp"}, strategy, 2, 0) == (saved_is_independent and is_independent)
    for change in ({"seed": 1}, {"seed": -1}, {"task": "digits"}):
        assert not is_accepted(check, RUN | change, strategy, 2, 0)


@pytest.mark.parametrize("on_resize", ["refused", "own"])
def test_workers_may_change_if_the_strategy_resizes_but_services_may_not(on_resize, tmp_path):
    check = make_metadata(tmp_path, num_services=1, ranks=[0, 1, 2]).check_resumable
    strategy = StubStrategy(on_resize)
    resizes = on_resize != "refused"
    assert [is_accepted(check, RUN, strategy, workers, 1) for workers in (1, 2, 3)] == [resizes, True, resizes]
    assert [is_accepted(check, RUN, strategy, 2, services) for services in (0, 2)] == [False, False]


def test_rank_verifies_the_files_at_its_position(tmp_path):
    metadata = make_metadata(tmp_path, ranks=[1, 2])
    assert metadata.state_folder(1) == tmp_path / "step-00000001" / "rank-002"
    (metadata.path / "rank-001" / "state.json").write_bytes(b"[]")
    assert [is_accepted(metadata.verify_checksums, position) for position in (None, 0, 1)] == [False, False, True]


def test_file_that_links_to_equal_content_is_rejected(tmp_path):
    metadata = make_metadata(tmp_path)
    (metadata.path / "rank-001" / "state.json").unlink()
    (metadata.path / "rank-001" / "state.json").symlink_to(metadata.path / "rank-000" / "state.json")
    assert not is_accepted(metadata.verify_checksums)


@pytest.mark.parametrize(
    ("fields", "is_valid"),
    [
        ({"num_workers": 1, "ranks": [0]}, True),
        ({"num_workers": 1, "num_services": 1}, True),
        ({"num_workers": 0, "num_services": 2}, False),
        ({"num_workers": 1}, False),
        ({"num_services": 1}, False),
        ({"format": CHECKPOINT.version + 1}, False),
    ],
)
def test_metadata_must_be_consistent(fields, is_valid, tmp_path):
    assert is_accepted(files.read_checkpoint_metadata, make_checkpoint(tmp_path, 1, **fields)) == is_valid


def test_complete_and_damaged_checkpoints_are_listed_in_the_order_of_their_steps(folder):
    for step in (100, 9, 10):
        make_checkpoint(folder, step)
    (folder / "step-00000010" / "checkpoint.json").unlink()
    write_file(folder / "step-00000100" / ".incomplete", b"")  # killed right after the commit
    make_checkpoint(folder, 11, commit=False)
    for name in ("step-00000012/notes.txt", "step-00000013", "step-0-best/checkpoint.json"):
        write_file(folder / name, b"")
    assert saved_steps(folder) == [9, 10, 100]


def test_newest_valid_checkpoint_is_found_past_damaged_ones(folder):
    paths = [make_checkpoint(folder, step) for step in (1, 2, 3, 4)]
    assert find_last_valid_checkpoint(folder) == (paths[3], ())
    (paths[3] / "checkpoint.json").unlink()
    (paths[2] / "rank-001" / "state.json").write_bytes(b"[]")
    found, problems = find_last_valid_checkpoint(folder)
    assert found == paths[1]
    assert len(problems) == 2
    assert paths[3].name in problems[0]
    assert paths[2].name in problems[1]


@pytest.mark.parametrize("name", ["step-00000001", "step-00000003"])
def test_renamed_checkpoint_is_rejected(name, tmp_path):
    make_checkpoint(tmp_path, 2).rename(tmp_path / name)
    assert not is_accepted(find_last_valid_checkpoint, tmp_path)


def test_only_regular_files_have_a_checksum(folder):
    write_file(folder / "file", b"content")
    assert file_checksum(folder / "file") == sha256(b"content")
    assert file_checksum(folder / "missing") == file_checksum(Path(os.devnull)) == ""


@pytest.mark.parametrize("commit", [False, True])
def test_deleting_leaves_only_the_files_of_the_user(commit, folder):
    path = make_checkpoint(folder, 1, commit=commit)
    assert (path / ".incomplete").exists() != commit
    write_file(path / ".staging" / "rank-000" / "state.json", b"")
    write_file(path / "notes.txt", b"")
    remove_checkpoint(path)
    assert list_files(path) == [path / "notes.txt"]


def test_checkpoint_that_was_only_marked_is_deleted_but_a_folder_of_the_user_is_not(tmp_path):
    write_file(tmp_path / "step-00000001" / ".incomplete", b"")
    write_file(tmp_path / "step-00000002" / ".staging" / "data", b"")
    remove_checkpoints_after(tmp_path, 0)
    assert list(tmp_path.iterdir()) == [tmp_path / "step-00000002"]
    assert (tmp_path / "step-00000002" / ".staging" / "data").exists()


def test_interrupted_deletion_leaves_neither_a_valid_nor_a_damaged_checkpoint(tmp_path, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    path = make_checkpoint(tmp_path, 1)
    monkeypatch.setattr(files, "remove_written_files", interrupt)
    with pytest.raises(KeyboardInterrupt):
        remove_checkpoint(path)
    assert saved_steps(tmp_path) == []


def test_checkpoint_is_deleted_from_a_full_disk(tmp_path, monkeypatch):
    def fail(*arguments):
        raise OSError

    path = make_checkpoint(tmp_path, 1)
    monkeypatch.setattr(files, "write_file", fail)
    remove_checkpoint(path)
    assert not path.exists()


@pytest.mark.parametrize("name", ["checkpoint.json", "rank-001/state.json"])
def test_new_checkpoint_replaces_an_earlier_one_but_no_file_of_the_user(name, tmp_path):
    make_checkpoint(tmp_path, 1)
    make_checkpoint(tmp_path, 1, commit=False)
    assert saved_steps(tmp_path) == []
    write_file(tmp_path / "step-00000002" / name, b"mine")
    with pytest.raises(OutputError):
        make_checkpoint(tmp_path, 2)
    assert (tmp_path / "step-00000002" / name).read_bytes() == b"mine"


def test_later_and_incomplete_checkpoints_and_later_logs_are_removed(folder):
    paths = [make_checkpoint(folder, step, commit=step != 1) for step in (1, 2, 3, 4, 5)]
    (paths[1] / "checkpoint.json").unlink()
    write_file(paths[2] / ".incomplete", b"")
    make_logs(folder, [3, 4, 5], num_ranks=1)
    write_file(folder / "log" / "9-notes.txt", b"")
    remove_checkpoints_after(folder, 4)
    assert saved_steps(folder) == [2, 3, 4]
    assert list_files(paths[0]) == []
    logs = [path.name for path in list_files(folder / "log")]
    assert logs == ["00000003-000.json", "00000004-000.json", "9-notes.txt"]


def merged_steps(metadata, num_ranks=2):
    logs = [RankLog(rank, "worker") for rank in range(num_ranks)]
    record = RunRecord(engine="simulated", logs=logs, results=[], wall=0, virtual=True)
    merged, problems = merge_earlier_logs(record, metadata)
    return [entry.step + 1 for entry in merged.logs[-1].steps], len(problems)


def test_logs_are_merged_only_if_every_checkpoint_had_the_same_ranks(tmp_path):
    checksums = make_logs(tmp_path, [1, 2, 3])
    metadata = make_metadata(tmp_path, 3, log_checksums=checksums, num_workers=1, num_services=1)
    assert merged_steps(metadata) == ([1, 2, 3], 0)
    assert merged_steps(metadata, 1) == merged_steps(metadata, 3) == merged_steps(None) == ([], 0)
    for num_ranks in (1, 3):
        resized = make_logs(tmp_path, [4], num_ranks)
        assert merged_steps(make_metadata(tmp_path, 4, log_checksums=checksums | resized)) == ([], 0)


@pytest.mark.parametrize("checksum", ["0" * 64, "f" * 64])
def test_log_with_another_checksum_is_left_out_with_all_before_it(checksum, tmp_path):
    checksums = make_logs(tmp_path, [4, 3, 2, 1]) | {"00000002-001.json": checksum}
    metadata = make_metadata(tmp_path, 4, log_checksums=checksums)
    assert merged_steps(metadata) == ([3, 4], 1)
    losses = [logs and [log.steps[0].values["loss"] for log in logs] for logs in read_saved_logs(metadata)]
    assert losses == [[1, 3], None, [3, 5], [4, 6]]


@pytest.mark.parametrize("checksum", ["0" * 64, "f" * 64])
def test_any_other_checksum_is_rejected(checksum, tmp_path):
    assert not is_accepted(make_metadata(tmp_path, state_checksums={"rank-000/state.json": checksum}).verify_checksums)
