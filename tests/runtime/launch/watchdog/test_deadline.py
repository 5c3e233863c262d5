"""A quiet run is reported and waited for, and ends at its timeout, also where no supervisor watches it."""

import io
import pdb
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import RankFailed
from geartrain.common.torch_compat import make_local_store
from geartrain.core.trace.rank_log import RankLog
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.launch.watchdog import deadline
from geartrain.runtime.launch.watchdog.rank_watchdog import RankWatchdog
from tests.raising import raises_with
from tests.runtime.small_task import small_task


@pytest.fixture
def poll(monkeypatch):
    """Returns a function that polls a deadline of 600 s after each of some gaps, on a fake clock."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(deadline, "time", clock)
    watched = deadline.Deadline(600, lambda: "the ranks")

    def poll(progress, gaps):
        for gap in [0, *gaps]:
            clock.now += gap
            expired = watched.poll(progress)
        return expired

    return poll


def test_only_an_unbroken_quiet_spell_expires(poll):
    assert not poll(0, [1] * 599)
    assert not poll(1, [1] * 599)
    assert poll(1, [1])


def test_a_suspended_process_does_not_expire(poll):
    assert not poll(0, [3600])


def test_equally_slow_steps_are_reported_once(poll, caplog):
    for step in range(5):
        poll(step, [1] * 40)
    assert len(caplog.records) == 1
    poll(5, [1] * 100)
    assert len(caplog.records) == 2


def test_time_in_a_debugger_does_not_count(poll, caplog):
    expired = []
    debugger = pdb.Pdb(stdout=io.StringIO(), nosigint=True, readrc=False)
    debugger.do_think = lambda _: expired.append(poll(0, [1] * 700))
    debugger.onecmd("think")
    assert expired == [False] and not caplog.records


def wait_for_download():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(time.sleep, 2.5).result()


def spin_on_tensor():
    while not torch.zeros(1).any():
        pass


def wait_forever():
    threading.Event().wait()


def pausing_task(pause):
    return small_task(after_step=lambda model, step: pause() if step == 9 else None)


@pytest.mark.extended
@pytest.mark.parametrize("engine", ["real", "simulated"])
def test_a_slow_download_is_reported_and_waited_for(engine, monkeypatch, caplog):
    monkeypatch.setattr(deadline, "QUIET_SECONDS", 1.0)
    assert gt.train(pausing_task(wait_for_download), steps=11, workers=1, engine=engine).steps == 11
    assert "in wait_for_download" in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize(("engine", "hang"), [("real", wait_forever), ("simulated", spin_on_tensor)])
def test_a_hang_ends_at_the_timeout(engine, hang):
    with raises_with(RankFailed, match=f"in {hang.__name__}", rank=0, step=9):
        gt.train(pausing_task(hang), steps=11, workers=1, engine=engine, timeout="3 s")


@pytest.mark.extended
def test_a_launched_rank_times_out_only_once_all_are_quiet():
    store = make_local_store()

    def run_idle_rank():
        with RankWatchdog(RankLogRecorder(RankLog(1, "server")), 2, store):
            for _ in range(600):
                time.sleep(0.05)

    recorder = RankLogRecorder(RankLog(0, "worker"))
    with ThreadPoolExecutor(1) as pool:
        idle = pool.submit(run_idle_rank)
        with RankWatchdog(recorder, 2, store):
            for _ in range(30):
                recorder.arrivals += 1
                time.sleep(0.1)
        assert not idle.done()
        assert idle.exception().rank == 1
