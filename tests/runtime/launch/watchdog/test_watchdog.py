"""Tests of the watchdog's decisions on synthetic heartbeats."""

import signal
import subprocess
import threading
import time
from contextlib import contextmanager
from unittest.mock import Mock

import pytest

from geartrain.core.trace.rank_log import CommOp, RankLog
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.launch.watchdog.hang_diagnosis import diagnose_hang
from geartrain.runtime.launch.watchdog.heartbeat import (
    Heartbeat,
    HeartbeatFile,
    inspect_rank,
    read_heartbeats,
)
from geartrain.runtime.launch.watchdog.watchdog import Watchdog
from geartrain.runtime.real.logging_process_group import RecordedWork

TIMEOUT = 1.0
HEALTHY_WATCH_SECONDS = 2.5
"""Seconds for which a healthy run is watched."""


@contextmanager
def ranks(num):
    """Processes that only sleep."""
    processes = [subprocess.Popen(["sleep", "60"]) for _ in range(num)]
    try:
        yield processes
    finally:
        for process in processes:
            process.kill()
            process.wait()


def run_watchdog(folder, make_beats, seconds=4.0, **options):
    """The watchdog after some seconds, or as soon as it has ended the run; `make_beats(n)` gives the n-th beats."""
    num = len(make_beats(0))
    files = [HeartbeatFile(str(folder), rank) for rank in range(num)]
    with ranks(num) as processes, Watchdog(str(folder), ["worker"] * num, TIMEOUT, **options) as watchdog:
        end = time.monotonic() + seconds
        number = 0
        while time.monotonic() < end and watchdog.verdict is None:
            for file, process, fields in zip(files, processes, make_beats(number), strict=True):
                file.write(Heartbeat(pid=process.pid, **fields))
            number += 1
            time.sleep(0.1)
        return watchdog


def waiting(**fields):
    return {"state": "waiting", "operation": "all_reduce #3 of group 0", **fields}


@pytest.mark.parametrize(
    ("states", "culprit"),
    [
        ([waiting(), waiting()], None),
        ([waiting(), {"state": "running"}], 1),
        ([{"state": "running"}, {"state": "stopped"}], 1),
        ([{"state": "running", "operation": "all_reduce"}, {"state": "running"}], 1),
        ([waiting(peers=(0, 1)), {"state": "finished"}], 1),
        ([waiting(peers=(0, 2)), {"state": "finished"}, waiting(peers=(0, 2))], None),
    ],
)
def test_the_awaited_rank_is_blamed(states, culprit):
    beats = [Heartbeat(**fields) for fields in states]
    assert diagnose_hang(beats, ["worker"] * len(beats), TIMEOUT).rank == culprit


@pytest.mark.extended
def test_rank_finishing_gives_waiting_ranks_more_time(tmp_path):
    """A rank's final heartbeat can precede the next heartbeat of the ranks that it unblocked."""

    def beats(n):
        if n < 20:
            return [waiting(), {"state": "running", "progress": (n,)}]
        return [waiting() if n < 25 else {"state": "finished"}, {"state": "finished"}]

    assert run_watchdog(tmp_path, beats).verdict is None


def test_a_stopped_rank_ends_the_run_long_before_the_timeout(tmp_path, monkeypatch):
    monkeypatch.setattr("geartrain.runtime.launch.watchdog.watchdog.SILENCE_SECONDS", 0.5)
    with ranks(2) as processes, Watchdog(str(tmp_path), ["worker"] * 2, 3600) as watchdog:
        for rank, process in enumerate(processes):
            HeartbeatFile(str(tmp_path), rank).write(Heartbeat(pid=process.pid, state="running"))
        processes[1].send_signal(signal.SIGSTOP)
        assert processes[0].wait(30) == -signal.SIGTERM
        assert watchdog.verdict.rank == 1


def test_long_unicode_heartbeats_round_trip(tmp_path):
    file = HeartbeatFile(str(tmp_path), 0)
    stop = threading.Event()
    texts = ["同步所有节点的梯度" * 3000, "short", ""]

    def write():
        while not stop.is_set():
            for text in texts:
                file.write(Heartbeat(state="waiting", source_location=text))

    thread = threading.Thread(target=write)
    thread.start()
    found = []
    deadline = time.monotonic() + 10
    while len(found) < 100 and time.monotonic() < deadline:
        found += [beat.source_location for beat in read_heartbeats(str(tmp_path), 1) if beat is not None]
    stop.set()
    thread.join()
    assert len(found) > 10 and set(found) <= set(texts)


def test_a_stuck_rank_does_not_wait_in_an_operation_that_has_failed():
    recorder = RankLogRecorder(RankLog(0, "worker"))
    recorder.now = lambda: 2.0
    recorder.log.ops += [CommOp(("0", "c", number), "all_reduce", 4, 1, 1.0, "", (0, 1), 4) for number in range(2)]
    assert inspect_rank(recorder, 0).operation

    work = RecordedWork(Mock(recorder=recorder), recorder.log.ops[0])
    work.set_inner_work(Mock(wait=Mock(side_effect=RuntimeError("peer lost"))))
    with pytest.raises(RuntimeError, match="peer lost"):
        work.wait()
    assert inspect_rank(recorder, 0).operation == ""

    recorder.log.ops.append(CommOp(("1", "c", 0), "all_reduce", 4, 1, 3.0, "", (0, 2), 4))
    assert inspect_rank(recorder, 0).operation == "all_reduce #0 of group 1"
