"""Tests of committing a checkpoint when ranks are lost or fail, at once and in the background."""

import shutil
import threading

import pytest

from geartrain.checkpoint import writer as writer_module
from geartrain.checkpoint.dcp import DistributedCheckpointWriter, read_model_state
from geartrain.checkpoint.files import (
    checkpoint_path,
    read_checkpoint_metadata,
    remove_checkpoints_after,
)
from geartrain.checkpoint.retention import Retention
from geartrain.checkpoint.writer import CheckpointWriter, Snapshot
from geartrain.common.errors import OutputError
from geartrain.common.storage import list_files
from geartrain.common.stored_formats import CHECKPOINT
from tests.checkpoint.parts import make_checkpoint, saved_steps, scalar, sha256
from tests.trainer.ranks import Blocked, Ranks


class Killed(BaseException):
    pass


def make_writer(ctx, folder, background=False):
    return CheckpointWriter(ctx, folder, Retention(last=1), {"earlier.json": sha256(b"")}, background=background)


def make_snapshot(ctx, folder, steps=2, ranks=None):
    shards = None
    if ctx.rank < ctx.num_workers:
        state = {"model": {f"stage{ctx.rank}": scalar(ctx.rank)}}
        shards = DistributedCheckpointWriter(checkpoint_path(folder, steps), ctx.rank, ctx.num_workers, state)
    metadata = {
        "format": CHECKPOINT.version,
        "step": steps,
        "run": {},
        "layout_independent": False,
        "num_services": ctx.world_size - ctx.num_workers,
        "time": 0.0,
        "resume_count": 0,
    }
    ranks = ranks or range(ctx.world_size)
    return Snapshot(steps=steps, ranks=ranks, state={}, shards=shards, log_segment=b"log", metadata=metadata)


def write(ctx, folder, **options):
    writer = make_writer(ctx, folder)
    writer.write(make_snapshot(ctx, folder, **options))
    committed = writer.take_committed()
    assert writer.take_committed() == []
    return committed


def test_first_worker_commits_the_checksums_of_all_files_and_deletes_the_previous_checkpoint(folder):
    make_checkpoint(folder, 1)
    assert Ranks(2, num_services=1).run(lambda ctx: write(ctx, folder)) == [[2], [], []]
    assert saved_steps(folder) == [2]
    saved = read_checkpoint_metadata(checkpoint_path(folder, 2))
    assert (saved.num_workers, list(saved.ranks)) == (2, [0, 1, 2])
    contents = {path.relative_to(saved.path).as_posix(): path.read_bytes() for path in list_files(saved.path)}
    del contents["checkpoint.json"], contents[".geartrain-files"]
    assert saved.state_checksums == {name: sha256(content) for name, content in contents.items()}
    logs = {f"00000002-00{rank}.json": sha256(b"log") for rank in range(3)}
    assert saved.log_checksums == logs | {"earlier.json": sha256(b"")}
    remove_checkpoints_after(folder, 0)
    assert [path.name for path in list_files(folder)] == [".geartrain-files"]


def test_all_files_are_on_the_disk_before_the_commit(tmp_path, synced_files, monkeypatch):
    unsynced = []

    def find_unsynced(checkpoint, metadata):
        for path in list_files(tmp_path):
            if path.name != ".geartrain-files" and synced_files.get(path.stat().st_ino) != path.stat().st_size:
                unsynced.append(path)

    monkeypatch.setattr(writer_module, "commit_checkpoint", find_unsynced)
    assert write(Ranks(1).contexts[0], tmp_path) == [2]
    assert unsynced == []


@pytest.mark.parametrize(("lost", "ranks", "committed"), [(0, [1], [2]), (1, [0, 1], [2]), (0, [0, 1], [])])
def test_survivor_commits_unless_the_worker_that_begins_is_lost(lost, ranks, committed, tmp_path):
    group = Ranks(2)
    group.lose(lost)
    survivor = 1 - lost
    assert write(group.contexts[survivor], tmp_path, ranks=ranks) == saved_steps(tmp_path) == committed
    if committed:
        saved = read_checkpoint_metadata(checkpoint_path(tmp_path, 2))
        assert (saved.num_workers, list(saved.ranks)) == (1, [survivor])
        assert read_model_state(saved.path) == {f"stage{survivor}": survivor}


def test_previous_checkpoint_stays_if_a_worker_is_lost_after_listing_its_shards(tmp_path):
    make_checkpoint(tmp_path, 1)
    ranks = Ranks(2)

    def die(workers, listing):
        ranks.lose(1)
        raise Killed

    def main(ctx):
        if ctx.rank == 0:
            return write(ctx, tmp_path)
        snapshot = make_snapshot(ctx, tmp_path)
        snapshot.shards.write = die
        with pytest.raises(Killed):
            make_writer(ctx, tmp_path).write(snapshot)

    assert ranks.run(main)[0] == []
    assert [path.name for path in tmp_path.glob("step-*")] == ["step-00000001"]


@pytest.mark.parametrize("failing", [0, 1])
def test_failure_in_the_background_is_raised_later_frees_the_disk_and_releases_the_others(failing, tmp_path):
    make_checkpoint(tmp_path, 1)
    (tmp_path / "log" / f"00000002-00{failing}.json").mkdir(parents=True)  # it is written last
    contexts = Ranks(1, num_services=1).contexts
    writers = [make_writer(ctx, tmp_path, background=True) for ctx in contexts]
    for writer, ctx in zip(writers, contexts, strict=True):
        writer.start(make_snapshot(ctx, tmp_path))
    for method in (writers[failing].wait, writers[failing].take_committed):
        with pytest.raises(OutputError):
            method()
    writers[1 - failing].wait()
    assert saved_steps(tmp_path) == [1]
    assert [*tmp_path.glob("step-00000002/rank-*"), *tmp_path.glob("step-00000002/*.distcp")] == []


def test_closing_lets_a_write_finish_but_abandons_one_that_cannot(tmp_path):
    for num_workers, timeout in [(1, 600), (2, 0)]:
        ctx = Ranks(num_workers).contexts[0]
        writer = make_writer(ctx, tmp_path, background=True)
        writer.start(make_snapshot(ctx, tmp_path, steps=num_workers))
        writer.close(timeout)
        assert writer.take_committed() == ([1] if timeout else [])
        writer.wait()
    assert saved_steps(tmp_path) == [1]
    assert "checkpoint writer" not in [thread.name for thread in threading.enumerate()]


def test_deleted_folder_is_not_silently_created_again(tmp_path):
    shutil.rmtree(tmp_path)
    with pytest.raises(OutputError):
        write(Ranks(1).contexts[0], tmp_path)
    assert not tmp_path.exists()


@pytest.mark.parametrize("is_writing", [False, True])
def test_run_stops_when_another_claims_its_url(is_writing, url):
    ctx = Ranks(1).contexts[0]
    writer = make_writer(ctx, url)
    writer.claim_remote_folder()
    snapshot = make_snapshot(ctx, url)
    if is_writing:
        snapshot.shards.merge = lambda workers: make_writer(ctx, url).claim_remote_folder()
    else:
        make_writer(ctx, url).claim_remote_folder()
    with pytest.raises(OutputError):
        writer.write(snapshot)
    assert saved_steps(url) == []
    assert bool(list_files(checkpoint_path(url, 2))) == is_writing


def test_other_ranks_write_nothing_until_the_first_has_begun(tmp_path):
    for ctx in Ranks(2, num_services=1).contexts[1:]:
        with pytest.raises(Blocked):
            write(ctx, tmp_path)
    assert list_files(tmp_path) == []
