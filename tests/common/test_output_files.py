"""Tests of atomic writes, write errors and output folder locks."""

import os
import resource
import signal
import subprocess
import sys

import pytest

from geartrain.common import output_files
from geartrain.common.errors import OutputError, TaskError
from geartrain.common.output_files import LOCK_FILE, check_writable, lock_folder, make_folder, write_files_atomically


def test_folder_as_output_file_raises(tmp_path):
    with pytest.raises(TaskError, match="it is a folder"):
        check_writable(tmp_path)
    check_writable(tmp_path / "trace.json")
    assert os.listdir(tmp_path) == []


def test_null_byte_in_path_raises():
    with pytest.raises(TaskError, match="null byte"):
        make_folder(output_files.Path("a\0b"))


def test_failed_write_keeps_old_file(tmp_path, monkeypatch):
    (tmp_path / "one").write_text("old")

    def broken(*_args, **_kwargs):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(output_files.os, "fdopen", broken)
    with pytest.raises(OutputError, match=r"(?s)one.*No space left.*B free"):
        write_files_atomically({tmp_path / "one": b"new"})
    assert os.listdir(tmp_path) == ["one"]
    assert (tmp_path / "one").read_text() == "old"


def test_file_size_limit_raises_and_leaves_no_file(tmp_path):
    """Uses RLIMIT_FSIZE to make a write fail partway, as on a full disk."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, before[1]))
    try:
        with pytest.raises(OutputError, match="large': File too large"):
            write_files_atomically({tmp_path / "small": b"x", tmp_path / "large": b"x" * 5000})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert os.listdir(tmp_path) == []


def test_missing_folder_raises(tmp_path):
    with pytest.raises(OutputError, match="move or delete"):
        write_files_atomically({tmp_path / "gone" / "one": b"x"})


def test_written_files_can_be_read_by_others(tmp_path):
    write_files_atomically({tmp_path / "one": b"new"})
    (tmp_path / "plain").write_text("")
    assert (tmp_path / "one").stat().st_mode == (tmp_path / "plain").stat().st_mode


def test_locked_folder_raises_and_names_holder(tmp_path):
    with (
        lock_folder(tmp_path),
        pytest.raises(TaskError, match=rf"process {os.getpid()} "),
        lock_folder(tmp_path),
    ):
        raise AssertionError("two at a time")
    with lock_folder(tmp_path):
        pass
    assert os.listdir(tmp_path) == []


@pytest.mark.multi
def test_killed_run_releases_lock(tmp_path):
    text = (
        "import sys, time, pathlib; from geartrain.common.output_files import lock_folder\n"
        "with lock_folder(pathlib.Path(sys.argv[1])): print('there', flush=True); time.sleep(60)"
    )
    process = subprocess.Popen([sys.executable, "-c", text, str(tmp_path)], stdout=subprocess.PIPE, text=True)
    assert process.stdout.readline() == "there\n"
    with pytest.raises(TaskError, match=f"process {process.pid}"), lock_folder(tmp_path):
        raise AssertionError("two at a time")
    process.send_signal(signal.SIGKILL)
    process.communicate()
    assert LOCK_FILE in os.listdir(tmp_path)  # the file stays, the lock does not
    with lock_folder(tmp_path):
        pass
    assert os.listdir(tmp_path) == []
