"""Child processes end with their parent, leave nothing behind and start as they would under torchrun."""

import multiprocessing
import os
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import altair as alt
import pytest
import torch

from geartrain.common.errors import RankFailed
from geartrain.reports.rendering import render_svg
from geartrain.runtime.launch import child_processes
from geartrain.runtime.launch.child_processes import ChildProcess, stop_processes
from geartrain.runtime.launch.cleanup import ProcessIdentity
from geartrain.runtime.launch.local_launcher import launch, start_fork_server
from geartrain.runtime.launch.signals import raise_on_signals
from tests.raising import raises_with

pytestmark = [pytest.mark.multi, pytest.mark.xdist_group("processes")]


@dataclass
class StartsWorker:
    """A rank that starts a subprocess, saves both process IDs, and then calls `then`."""

    then: Callable[[], object]

    def run(self, rank=None):
        worker = subprocess.Popen(["sleep", "60"])
        Path("pids").write_text(f"{os.getpid()} {worker.pid}")
        self.then()


def assert_all_exit():
    pids = [int(pid) for pid in Path("pids").read_text().split()]
    deadline = time.monotonic() + 10
    while (alive := list(filter(ProcessIdentity.from_pid, pids))) and time.monotonic() < deadline:
        time.sleep(0.02)
    for pid in alive:
        os.kill(pid, signal.SIGKILL)
    assert not alive


@pytest.mark.parametrize("portable", [False, True])
@pytest.mark.parametrize("name", ["SIGTERM", "SIGKILL"])
def test_child_and_its_workers_end_with_the_parent(workdir, monkeypatch, name, portable):
    if portable:
        monkeypatch.setattr(child_processes, "IS_LINUX", False)

    def kill_parent():
        os.kill(os.getppid(), signal.Signals[name])
        sum(range(10**10))  # holds the GIL

    def parent():
        ChildProcess("fork", StartsWorker(kill_parent).run).wait(60)

    assert ChildProcess("fork", parent).wait(60)
    assert_all_exit()


def test_workers_end_with_a_rank_that_exits(workdir):
    with pytest.raises(RankFailed):
        launch(StartsWorker(lambda: os._exit(0)), ["worker"])
    assert_all_exit()


@pytest.mark.extended
def test_stopped_rank_times_out(workdir):
    def stop():
        time.sleep(1)  # until its first heartbeat
        os.kill(os.getpid(), signal.SIGSTOP)

    with raises_with(RankFailed, match="stopped by a signal", rank=0):
        launch(StartsWorker(stop), ["worker"], timeout=2)
    assert_all_exit()


def test_child_that_ignores_sigterm_is_killed():
    def ignore_and_sleep(ready):
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        ready.send(True)
        time.sleep(60)

    reader, writer = multiprocessing.Pipe()
    child = ChildProcess("fork", ignore_and_sleep, writer)
    assert reader.recv()
    stop_processes([child], grace=0.1)
    assert child.wait(0) == -signal.SIGKILL


def test_rank_has_default_start_method_and_requested_threads(monkeypatch):
    class InspectProcess:
        def run(self, rank):
            assert multiprocessing.get_start_method(allow_none=True) is None
            if multiprocessing.get_start_method() == "fork":
                assert list(torch.utils.data.DataLoader(range(2), num_workers=1, collate_fn=lambda rows: rows[0])) == [
                    0,
                    1,
                ]
            return torch.get_num_threads()

    start_fork_server()
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    assert launch(InspectProcess(), ["worker"] * 2).results == [2, 2]


def test_run_folder_is_private_and_removed():
    class InspectFolder:
        def run(self, rank):
            return rank.job.folder, os.stat(rank.job.folder).st_mode & 0o777

    ((folder, mode),) = launch(InspectFolder(), ["worker"]).results
    assert mode == 0o700 and not os.path.exists(folder)


@pytest.mark.extended
def test_forked_child_renders_a_chart_after_its_parent_did(workdir):
    chart = alt.layer(alt.Chart(alt.Data(values=[{}])).mark_point())
    expected = render_svg(chart)
    assert ChildProcess("fork", lambda: Path("chart.svg").write_text(render_svg(chart))).wait(60) == 0
    assert Path("chart.svg").read_text() == expected


@pytest.mark.parametrize("while_starting", [True, False])
def test_forked_child_does_not_run_the_signal_handlers_of_its_parent(while_starting, monkeypatch, capfd):
    def terminate_self():
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(0.1)

    if while_starting:
        monkeypatch.setattr(child_processes, "_exit_with_parent", terminate_self)
    with raise_on_signals():
        child = ChildProcess("fork", int if while_starting else terminate_self)
        assert child.wait(30) == -signal.SIGTERM
    assert capfd.readouterr().err == ""
