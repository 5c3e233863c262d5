"""What a machine keeps of a pool's jobs."""

import errno
import os
import time

import pytest

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.pool import machine_folder
from geartrain.pool.machine_folder import MachineFolder
from geartrain.pool.messages import FileContent, Manifest

SIZE = 10_000


@pytest.fixture
def stored(tmp_path):
    (tmp_path / "laptop").mkdir()
    return MachineFolder(tmp_path / "laptop")


def test_each_start_gets_an_empty_folder(stored):
    with stored.open_job() as first:
        (first / "locked").mkdir()
        (first / "locked" / "cache.json").touch()
        (first / "locked").chmod(0o500)
    assert not first.exists()
    first.mkdir(parents=True)  # as after a power cut
    with stored.open_job() as second:
        assert list(second.parent.rglob("*")) == [second]


@pytest.mark.parametrize("link", ["files", "files/link", "jobs", "jobs/old/link", "node.log"])
def test_deleting_follows_no_link(stored, tmp_path, link):
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "mine").touch()
    os.utime(outside / "mine", (0, 0))

    def start_job():
        with stored.open_job():
            stored.make_room(Manifest(command=("x",), files={}))

    for delete in (stored.delete_received, start_job):
        (stored.path / link).parent.mkdir(parents=True, exist_ok=True)
        (stored.path / link).symlink_to(outside)
        delete()
        assert os.listdir(outside) == ["mine"]


def test_deleting_spares_a_mounted_folder_and_says_so(stored, monkeypatch):
    bucket = stored.path / "jobs" / "old" / "bucket"
    (bucket / "mine").mkdir(parents=True)
    monkeypatch.setattr(os.path, "ismount", lambda path: path == bucket)
    assert not stored.delete_received()
    assert (bucket / "mine").exists()


def test_the_files_of_a_running_job_are_not_deleted(stored):
    with stored.open_job() as folder:
        with pytest.raises(ConfigurationError, match="helping"):
            MachineFolder(stored.path).delete_received()
        assert folder.exists()


def make_room(stored, monkeypatch, *, limit, free):
    """The job needs 0, which is the oldest, and a new file. Nobody has used 1 for weeks. Return what stays."""
    stored.cache.mkdir()
    for number, days in enumerate([30, 20, 3, 2, 1]):
        path = stored.cache / (str(number) * 64)
        path.write_bytes(bytes(SIZE))
        os.utime(path, (time.time() - days * 86400,) * 2)
    monkeypatch.setattr(machine_folder, "MAX_UNUSED_BYTES", limit * SIZE)
    monkeypatch.setattr(machine_folder, "_RESERVE_BYTES", 0)
    monkeypatch.setattr(stored, "_free_bytes", lambda: free * SIZE)
    files = {name: FileContent(sha256=name * 64, size=SIZE) for name in "0a"}
    stored.make_room(Manifest(command=("x",), files=files))
    return "".join(sorted(name[0] for name in os.listdir(stored.cache)))


@pytest.mark.parametrize(("limit", "free", "kept"), [(9, 9, "0234"), (1, 9, "04"), (0, 9, "0"), (9, 1, "034")])
def test_old_files_go_by_age_limit_and_free_space(stored, monkeypatch, limit, free, kept):
    assert make_room(stored, monkeypatch, limit=limit, free=free) == kept


def test_full_disk_is_reported_as_such(stored, monkeypatch):
    assert "disk is full" in stored.describe_error(OSError(errno.EDQUOT, "quota"))
    assert stored.describe_error(RunError("no output")) == "no output"
    monkeypatch.setattr(stored, "_free_bytes", lambda: 0)
    assert "disk is full" in stored.describe_error(RunError("no output"))
    stored.cache.mkdir()
    with pytest.raises(RunError, match="disk is full: the job needs 20 kB"):
        stored.make_room(Manifest(command=("x",), files={"a": FileContent(sha256="a" * 64, size=SIZE)}))
