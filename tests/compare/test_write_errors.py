"""A write error fails only its own cell, and the computed results are still reported."""

import json
import os
import resource
import shutil
import subprocess

import pytest

from geartrain.common.errors import TaskError
from geartrain.common.output_files import lock_folder
from geartrain.compare.runner import run_grid
from tests.compare.fakes import FakeEngine, RecordingProgress, grid


def run(out, trouble=None, **values):
    return run_grid(grid(engine=FakeEngine(trouble), out=out, **values), RecordingProgress())


def test_deleted_run_folder_fails_only_its_cell(tmp_path):
    out = tmp_path / "grid"

    def trouble(main, workers, record):
        if main.strategy.time == 1.0 and main.evaluate:
            shutil.rmtree(out / "fake-time-1-nbytes-1000--ethernet-1g--2")

    found = run(out, trouble)
    first, second = found.results
    assert "cannot write" in first.error and "do not move or delete it" in first.error
    assert first.timing.step_time == 1.0 and first.final_loss is not None and first.out is None
    assert second.error is None and (out / "fake-time-2-nbytes-4000--ethernet-1g--2" / "run.json").exists()
    assert [row["step_time"] for row in json.loads((out / "compare.json").read_text())] == [1.0, 2.0]


def test_deleted_output_folder_still_returns_results(tmp_path):
    out = tmp_path / "grid"

    def trouble(main, workers, record):
        if main.strategy.time == 2.0:
            shutil.rmtree(out)

    found = run(out, trouble)
    assert [result.timing.step_time for result in found.results] == [1.0, 2.0]
    assert [result.error is None for result in found.results] == [True, False]
    assert any("compare.json" in line for line in found.footnotes(details=False)) and found.failure_messages()


def test_file_size_limit_fails_its_cell(tmp_path):
    """A file size limit imitates a full disk: the same write call fails."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)

    def trouble(main, workers, record):
        if main.strategy.time == 1.0 and main.evaluate:
            resource.setrlimit(resource.RLIMIT_FSIZE, (1000, before[1]))

    class Mending(RecordingProgress):
        def done(self, what):
            resource.setrlimit(resource.RLIMIT_FSIZE, before)

    first, second = run_grid(grid(engine=FakeEngine(trouble), out=tmp_path), Mending()).results
    assert "File too large" in first.error and first.timing.step_time == 1.0
    assert second.error is None
    assert os.listdir(tmp_path / "fake-time-1-nbytes-1000--ethernet-1g--2") == []


@pytest.fixture
def small_disk(tmp_path):
    """Mount a 64 KiB file system, if permitted."""
    disk = tmp_path / "disk"
    disk.mkdir()
    done = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(disk)], capture_output=True)
    if done.returncode:
        pytest.skip("nothing may be mounted here")
    yield disk
    subprocess.run(["umount", str(disk)], check=True)


@pytest.mark.extended
def test_a_full_disk_fails_a_cell_and_not_the_grid(small_disk):
    def trouble(main, workers, record):
        free = os.statvfs(small_disk)
        if main.strategy.time == 1.0 and main.evaluate:
            (small_disk / "others").write_bytes(b"x" * free.f_bavail * free.f_bsize)

    found = run(small_disk / "grid", trouble)
    assert [result.timing.step_time for result in found.results] == [
        1.0,
        2.0,
    ]
    assert all("No space left on device" in result.error for result in found.results)
    assert "free some disk space (0 B free)" in found.results[0].error
    (small_disk / "others").unlink()
    assert all(result.error is None for result in run(small_disk / "grid", resume=True).results)


@pytest.mark.extended
def test_a_folder_that_becomes_read_only_fails_its_cell(small_disk):
    folder = small_disk / "grid" / "fake-time-1-nbytes-1000--ethernet-1g--2"

    def trouble(main, workers, record):
        if main.strategy.time == 1.0 and main.evaluate:
            subprocess.run(["mount", "--bind", str(folder), str(folder)], check=True)
            subprocess.run(["mount", "-o", "remount,ro,bind", str(folder)], check=True)

    try:
        first, second = run(small_disk / "grid", trouble).results
    finally:
        subprocess.run(["umount", str(folder)], check=True)
    assert first.timing.step_time == 1.0 and "Read-only file system" in first.error
    assert second.error is None


def test_locked_folder_rejects_second_comparison(tmp_path):
    with lock_folder(tmp_path), pytest.raises(TaskError, match="another run is writing to"):
        run(tmp_path)
    run(tmp_path)
    with lock_folder(tmp_path), pytest.raises(TaskError, match="another run is writing to"):
        run(tmp_path, resume=True)
