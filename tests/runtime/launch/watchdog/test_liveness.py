"""Tests of the heartbeats between launched processes, and of bytes in motion as progress."""

import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, closing

import pytest

from geartrain.core.trace.rank_log import RankLog
from geartrain.runtime.launch.launcher_env import LaunchEnv
from geartrain.runtime.launch.loopback import create_server_store
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.launch.watchdog import liveness
from geartrain.runtime.launch.watchdog.liveness import LivenessMonitor
from geartrain.runtime.launch.watchdog.traffic import ProgressMeter

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the bytes of a connection")


@pytest.fixture
def start_monitors(monkeypatch):
    monkeypatch.setattr(liveness, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(liveness, "SILENCE_SECONDS", 1.0)
    store = create_server_store()

    def start(**options):
        monitors = []
        for rank in range(3):
            env = LaunchEnv(
                launcher="torchrun",
                rank=rank,
                size=3,
                local_rank=rank,
                local_size=3,
                address="127.0.0.1",
                port=store.port,
            )
            monitors.append(stack.enter_context(closing(LivenessMonitor(store, env, (0, 0, 0), **options))))
        wait_until(lambda: all(monitor._next.is_watched for monitor in monitors))
        return monitors

    with ExitStack() as stack:
        yield start


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.extended
def test_all_ranks_learn_which_one_is_silent(start_monitors):
    first, second, third = start_monitors()
    third.close()
    wait_until(lambda: first.error and second.error)
    assert first.error.rank == second.error.rank == 2


@pytest.mark.extended
def test_a_rank_of_a_script_may_exit_before_the_others(start_monitors):
    first, second, third = start_monitors(ranks_may_exit=True)
    third.close()
    wait_until(lambda: not second._next.is_watched)
    time.sleep(1.5)
    assert first.error is None and second.error is None


@pytest.mark.parametrize(
    ("num_bytes", "is_store", "is_progress"), [(20_000, False, True), (100, False, False), (20_000, True, False)]
)
def test_transfers_are_progress_but_polls_and_keep_alives_are_not(num_bytes, is_store, is_progress, monkeypatch):
    meter = ProgressMeter(RankLogRecorder(RankLog(0, "worker")))
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        monkeypatch.setenv("MASTER_PORT", str(server.getsockname()[1]) if is_store else "1")
        with server.accept()[0] as receiver:
            meter.read()
            before = meter.read()
            sender.sendall(bytes(num_bytes))
            receiver.recv(num_bytes, socket.MSG_WAITALL)
            after = meter.read()
            assert (after != before) == is_progress
            assert meter.read() == after


PROGRAM = """
import ctypes, os, pathlib, sys, time
import torch
import geartrain as gt

def after_step(model, step):
    if step == 3 and os.environ["RANK"] == "1":
        pathlib.Path("running").touch()
        if sys.argv[1] == "busy":
            ctypes.PyDLL(None).sleep(25)  # keeps the GIL
    time.sleep(0 if sys.argv[1] == "busy" else 0.1)

task = gt.Task(
    model=lambda: torch.nn.Linear(2, 1),
    train_data=torch.utils.data.TensorDataset(torch.ones(64, 2)),
    loss=lambda model, batch: model(batch[0]).square().mean(),
    optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
    after_step=after_step,
)
if sys.argv[1] == "script":
    gt.init()
    for step in range(1000):
        torch.distributed.barrier()
        after_step(None, step)
else:
    gt.train(task, batch=6, steps=10 if sys.argv[1] == "busy" else 1000, out="run")
"""


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.parametrize(("mode", "frozen"), [("train", 0), ("train", 2), ("script", 0), ("busy", None)])
def test_a_frozen_host_ends_the_job_and_a_busy_one_does_not(mode, frozen, tmp_path):
    (tmp_path / "job.py").write_text(PROGRAM)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    environ = {**os.environ, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "3"}
    with ExitStack() as stack:
        ranks = []
        for rank in range(3):
            command = [sys.executable, "job.py", mode]
            options = {"cwd": tmp_path, "env": {**environ, "RANK": str(rank)}, "stderr": subprocess.PIPE, "text": True}
            ranks.append(stack.enter_context(subprocess.Popen(command, **options)))
            stack.callback(ranks[-1].kill)
        wait_until((tmp_path / "running").exists)
        if frozen is not None:
            ranks.pop(frozen).send_signal(signal.SIGSTOP)
        for process in ranks:
            _, errors = process.communicate(timeout=120)  # the run's own timeout is 600 s
            if frozen is None:
                assert process.returncode == 0, errors
            else:
                assert process.returncode == 1 and f"rank {frozen} has sent no heartbeat" in errors, errors
                assert "cannot be interrupted" not in errors, errors
