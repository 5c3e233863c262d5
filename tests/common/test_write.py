"""Files are written whole or not at all; what keeps them from being written is told; one run at a time in a folder."""

import os
import resource
import signal
import subprocess
import sys

import pytest

from geartrain.common import write
from geartrain.common.errors import OutputError, TaskError
from geartrain.common.write import LOCK, check_file, make_folder, used_alone, write_together


def test_a_folder_where_a_file_is_wanted_is_refused(tmp_path):
    with pytest.raises(TaskError, match="it is a folder"):
        check_file(tmp_path)
    check_file(tmp_path / "trace.json")
    assert os.listdir(tmp_path) == []


def test_a_zero_byte_in_a_path_is_refused():
    with pytest.raises(TaskError, match="null byte"):
        make_folder(write.Path("a\0b"))


def test_an_error_half_way_leaves_what_was_there(tmp_path, monkeypatch):
    (tmp_path / "one").write_text("old")

    def broken(*_args, **_kwargs):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(write.os, "fdopen", broken)
    with pytest.raises(OutputError, match=r"one': No space left on device\n  free some disk space \(.*B free\)"):
        write_together({tmp_path / "one": b"new"})
    assert os.listdir(tmp_path) == ["one"]
    assert (tmp_path / "one").read_text() == "old"


def test_a_file_that_may_not_grow_is_told(tmp_path):
    """The system's own limit, which works as a full disk does: the write itself fails, in the middle."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, before[1]))
    try:
        with pytest.raises(OutputError, match="large': File too large"):
            write_together({tmp_path / "small": b"x", tmp_path / "large": b"x" * 5000})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert os.listdir(tmp_path) == []


def test_a_folder_that_is_gone_is_told(tmp_path):
    with pytest.raises(OutputError, match="do not move or delete it during a run"):
        write_together({tmp_path / "gone" / "one": b"x"})


def test_written_files_can_be_read_by_others(tmp_path):
    write_together({tmp_path / "one": b"new"})
    (tmp_path / "plain").write_text("")
    assert (tmp_path / "one").stat().st_mode == (tmp_path / "plain").stat().st_mode


def test_a_second_run_in_a_folder_is_refused_and_told_who_is_there(tmp_path):
    with (
        used_alone(tmp_path),
        pytest.raises(TaskError, match=rf"another run is writing to .* \(process {os.getpid()} on "),
        used_alone(tmp_path),
    ):
        raise AssertionError("two at a time")
    with used_alone(tmp_path):
        pass
    assert os.listdir(tmp_path) == []


@pytest.mark.multi
def test_a_killed_run_keeps_nobody_out(tmp_path):
    text = (
        "import sys, time, pathlib; from geartrain.common.write import used_alone\n"
        "with used_alone(pathlib.Path(sys.argv[1])): print('there', flush=True); time.sleep(60)"
    )
    process = subprocess.Popen([sys.executable, "-c", text, str(tmp_path)], stdout=subprocess.PIPE, text=True)
    assert process.stdout.readline() == "there\n"
    with pytest.raises(TaskError, match=f"process {process.pid}"), used_alone(tmp_path):
        raise AssertionError("two at a time")
    process.send_signal(signal.SIGKILL)
    process.communicate()
    assert os.listdir(tmp_path) == [LOCK]  # the file stays, the lock does not
    with used_alone(tmp_path):
        pass
    assert os.listdir(tmp_path) == []
