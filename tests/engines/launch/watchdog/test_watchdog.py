"""What the parent makes of heartbeats, which are written by hand here."""

import subprocess
import threading
import time
from contextlib import contextmanager

import pytest

from geartrain.engines.launch.watchdog.heartbeat import Beat, BeatFile, read_beats, write_lost
from geartrain.engines.launch.watchdog.watchdog import Watchdog

PATIENCE = 1.0
QUIET = 2.5
"""Seconds for which a run that is in order is watched."""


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


def watched(folder, make_beats, seconds=4.0, **options):
    """The watchdog after some seconds, or as soon as it has ended the run; `make_beats(n)` gives the n-th beats."""
    num = len(make_beats(0))
    files = [BeatFile(str(folder), rank) for rank in range(num)]
    with ranks(num) as processes, Watchdog(str(folder), ["worker"] * num, PATIENCE, **options) as watchdog:
        end, number = time.monotonic() + seconds, 0
        while time.monotonic() < end and watchdog.verdict is None and not watchdog.removed:
            for file, process, told in zip(files, processes, make_beats(number), strict=True):
                file.write(Beat(pid=process.pid, when=time.monotonic(), **told))
            number += 1
            time.sleep(0.1)
        return watchdog


def waiting(**told):
    return {"state": "waiting", "what": "all_reduce #3 of group 0", **told}


def test_ranks_that_wait_for_each_other(tmp_path):
    verdict = watched(tmp_path, lambda n: [waiting(), waiting()]).verdict
    assert verdict.rank is None and "no rank has made progress for 1 s" in verdict.text


def test_bytes_between_ranks_are_progress(tmp_path):
    def beats(n):
        return [waiting(moved={"a>b": 100 * n, "a>x": 1}), waiting(moved={"b>a": 100 * n})]

    assert watched(tmp_path, beats, QUIET).verdict is None


def test_bytes_to_others_are_none(tmp_path):
    assert watched(tmp_path, lambda n: [waiting(moved={"a>x": 100 * n}), waiting()]).verdict is not None


def test_a_rank_at_work_is_waited_for_and_told_of(tmp_path, capfd):
    assert watched(tmp_path, lambda n: [waiting(), {"state": "running", "where": "file.py:3"}], QUIET).verdict is None
    told = capfd.readouterr().err
    assert told.count("all other ranks have waited for rank 1 (worker) for 1 s; it computes at file.py:3") == 1


@pytest.mark.parametrize("loops", [False, True])
def test_a_rank_that_hangs_is_blamed(tmp_path, loops):
    verdict = watched(tmp_path, lambda n: [waiting(), {"state": "running", "idle": 0.1 * n, "loops": loops}]).verdict
    assert verdict.rank == 1
    assert ("in a loop without progress" if loops else "has made no progress for") in verdict.text


def test_ranks_that_idle_while_no_rank_needs_them_are_left_alone(tmp_path, capfd):
    idle = {"state": "running", "where": "file.py:3"}
    assert watched(tmp_path, lambda n: [{**idle, "idle": 0.1 * n}] * 2, QUIET).verdict is None
    told = capfd.readouterr().err
    assert told.count("no rank has made progress for 1 s; rank 0 (worker) waits at file.py:3; the run continues") == 1


def test_ranks_that_all_spin_are_ended(tmp_path):
    verdict = watched(tmp_path, lambda n: [{"state": "running", "idle": 0.1 * n, "loops": True}] * 2).verdict
    assert "in a loop without progress" in verdict.text


def test_a_rank_that_has_ended_is_blamed_only_by_those_that_need_it(tmp_path):
    ended = {"state": "finished"}
    verdict = watched(tmp_path, lambda n: [waiting(peers=(0, 1)), ended]).verdict
    assert verdict.rank == 1 and "ended while others wait for it" in verdict.text
    assert watched(tmp_path, lambda n: [waiting(peers=(0, 2)), ended, waiting(peers=(0, 2))]).verdict.rank is None


def test_ranks_that_waited_for_the_last_step_of_another_have_time_to_end(tmp_path):
    """What a rank says of its end comes before the next word of those that it has set free."""

    def beats(n):
        if n < 20:
            return [waiting(), {"state": "running", "progress": (n,)}]
        return [waiting() if n < 25 else {"state": "finished"}, {"state": "finished"}]

    assert watched(tmp_path, beats).verdict is None


def test_a_lost_rank_is_no_reason_to_go_on(tmp_path):
    write_lost(str(tmp_path), 1)
    assert read_beats(str(tmp_path), 2)[1].state == "lost"
    assert watched(tmp_path, lambda n: [waiting(), {"state": "lost"}]).verdict is not None


def test_a_run_that_can_spare_the_rank_goes_on_without_it(tmp_path):
    def beats(n):
        return [{"state": "running", "progress": (n,)}, waiting(), {"state": "running", "idle": 0.1 * n}]

    assert not watched(tmp_path, beats, QUIET, spares=lambda rank: rank == 2).removed, "the first one is at work"
    still = watched(tmp_path, lambda n: beats(n)[1:], spares=lambda rank: rank == 1)
    assert still.verdict is None and "has made no progress" in still.removed[1]


def test_beats_of_any_length_and_alphabet(tmp_path):
    file, stop = BeatFile(str(tmp_path), 0), threading.Event()
    texts = ["同步所有节点的梯度" * 3000, "short", ""]

    def write():
        while not stop.is_set():
            for text in texts:
                file.write(Beat(state="waiting", where=text))

    thread = threading.Thread(target=write)
    thread.start()
    found = [beat.where for _ in range(300) for beat in read_beats(str(tmp_path), 1) if beat is not None]
    stop.set()
    thread.join()
    assert len(found) > 10 and set(found) <= set(texts)
