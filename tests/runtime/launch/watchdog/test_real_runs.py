"""Tests that the watchdog diagnoses hung real runs and tolerates slow ranks."""

import os
import runpy
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import DeadlockError, RankFailed
from geartrain.common.progress import note_progress
from geartrain.core.services import ServicePlacement
from geartrain.core.trace.rank_log import RunRecord
from geartrain.runtime.launch.watchdog import deadline
from geartrain.runtime.real.engine import RealEngine
from tests.python_path import python_path
from tests.raising import raises_with
from tests.runtime import programs
from tests.tiers import slow

pytestmark = [pytest.mark.multi, pytest.mark.xdist_group("processes")]
ROOT = Path(__file__).parents[4]
TIMEOUT = 2.0


def run(main, services=0, timeout=TIMEOUT) -> RunRecord:
    placements = [ServicePlacement("server")] * services
    return RealEngine(timeout=timeout).run(main, workers=2, services=placements)


@pytest.mark.extended
def test_a_rank_that_returns_early_is_named():
    with raises_with(RankFailed, match="ended while", rank=1) as caught:
        run(programs.returns_early)
    text = str(caught.value)
    assert "rank 0 (worker)  waits in all_reduce #0" in text
    assert "programs.py" in text and "in returns_early: dist.all_reduce(" in text
    record = caught.value.record
    assert isinstance(record, RunRecord) and [len(log.steps) for log in record.logs] == [1, 1]


@pytest.mark.extended
def test_receive_cycle_raises_deadlock_error():
    with pytest.raises(DeadlockError) as caught:
        run(programs.receive_cycle)
    assert "rank 0 (worker)  waits in recv from group rank 1, tag 0" in str(caught.value)
    assert "rank 1 (worker)  waits in recv from group rank 0, tag 0" in str(caught.value)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("main", "call"), [slow(programs.waits_for_event, "Event().wait()"), (programs.waits_for_store, 'get("never")')]
)
def test_a_rank_that_hangs_in_a_call_of_its_own_is_blamed(main, call):
    with raises_with(RankFailed, match="no progress", rank=1) as caught:
        run(main)
    assert "rank 0 (worker)  waits in barrier" in str(caught.value) and call in str(caught.value)


@pytest.mark.extended
def test_long_unicode_source_line_is_truncated(tmp_path):
    path = tmp_path / "long_line.py"
    path.write_text(f"dist.recv(torch.ones(1), 1 - dist.get_rank())  # {'等待其他进程' * 500}\n", encoding="utf-8")
    with pytest.raises(DeadlockError, match="等待其他进程") as caught:
        run(lambda ctx: runpy.run_path(str(path), {"dist": dist, "torch": torch}))
    assert len(str(caught.value)) < 2000


@pytest.mark.extended
@pytest.mark.parametrize(
    ("how", "says"),
    [
        ("SIGSTOP", "was stopped by a signal"),
        slow("sleep loop", "has made no progress for"),
        ("busy loop", r"has made no progress.*\n(.*\n)*.*programs\.py.*while True: pass"),
    ],
)
def test_a_server_that_hangs_is_blamed(how, says):
    started = time.monotonic()
    with pytest.raises(RankFailed, match=rf"rank 2 \(server\) .*{says}") as caught:
        run(programs.FailingProgram(how, rank=2), services=1)
    assert time.monotonic() - started < 15
    assert (caught.value.rank, caught.value.step) == (2, 3)


@pytest.mark.extended
def test_a_slow_rank_is_reported_once_and_waited_for(caplog, monkeypatch):
    monkeypatch.setattr(deadline, "QUIET_SECONDS", 1.5)
    assert run(programs.SlowRankProgram("sleeps", 4), timeout=60).results == [2.0, 2.0]
    assert caplog.text.count("rank 0 (worker)  waits in all_reduce") == 1 and "sleep(" in caplog.text


@pytest.mark.extended
def test_a_listening_server_outlasts_the_timeout_while_the_workers_make_progress():
    def main(ctx):
        value = torch.zeros(1)
        if ctx.role == "server":
            return dist.recv(value, 0, group=ctx.everyone)
        for _ in range(18):
            note_progress()
            time.sleep(0.5)
        if ctx.rank == 0:
            dist.send(value, 2, group=ctx.everyone)

    assert run(main, services=1).results[2] == 0


@pytest.mark.extended
def test_killing_parent_stops_ranks_and_their_children(tmp_path):
    command = [sys.executable, "-m", "tests.runtime.real.killed_run", str(tmp_path)]
    environ = {**os.environ, "PYTHONPATH": python_path(ROOT), "TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, cwd=ROOT, env=environ, stdout=subprocess.PIPE, text=True) as program:
        try:
            processes = [int(word) for _ in range(2) for word in program.stdout.readline().split()]
            os.kill(processes[2], signal.SIGSTOP)  # such a rank can do nothing by itself
        finally:
            program.kill()
    end = time.monotonic() + 10
    while time.monotonic() < end and (any(map(alive, processes)) or list(tmp_path.glob("geartrain-*"))):
        time.sleep(0.1)
    assert len(processes) == 4 and not any(map(alive, processes)) and not list(tmp_path.glob("geartrain-*"))


def alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
