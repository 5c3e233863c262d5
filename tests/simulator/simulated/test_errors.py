"""Tests that failed simulations end quickly, explain the cause and restore the process state."""

import logging
import os
import random
import re
import sys
import threading
import time
import warnings

import numpy as np
import pytest
import torch
from geartrain.user_scripts.command.launch import Launch
from geartrain.user_scripts.ranks import processes
from geartrain.user_scripts.ranks.run import simulate_script

from geartrain.common.errors import CollectiveMismatch, DeadlockError, RankFailed
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.compute.models import ConstantCompute
from geartrain.simulator.simulated.discrete_event import scheduler
from geartrain.training.trace.rank_log import RunRecord
from tests.raising import raises_with

pytestmark = pytest.mark.timeout(60)

PREAMBLE = """
import sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
x = torch.ones(4)
"""


def process_state() -> dict[str, object]:
    return {
        "environ": (id(os.environ), {k: v for k, v in os.environ.items() if k != "PYTEST_CURRENT_TEST"}),
        "argv": list(sys.argv),
        "path": list(sys.path),
        "main": sys.modules["__main__"],
        "clocks": (time.time, time.sleep, time.perf_counter, time.monotonic),
        "streams": (sys.stdout, sys.stderr, sys.excepthook),
        "torch random": torch.get_rng_state().tolist(),
        "python random": random.getstate(),
        "numpy random": str(np.random.get_state()),
        "threads": torch.get_num_threads(),
        "dtype": torch.get_default_dtype(),
        "folder": os.getcwd(),
        "log": (list(logging.getLogger().handlers), logging.getLogger().level),
        "filters": list(warnings.filters),
        "group": torch.distributed.is_initialized(),
        "ranks": [t.name for t in threading.enumerate() if t.name.startswith("rank ")],
    }


@pytest.fixture(autouse=True)
def left_behind():
    before = process_state()
    yield
    after = process_state()
    for name, value in before.items():
        assert after[name] == value, name


def line_of(text: str, fragment: str) -> int:
    return next(number for number, line in enumerate(text.splitlines(), 1) if fragment in line)


LOOP_PREAMBLE = f"{PREAMBLE}for step in range(5):\n"

CYCLE = f"{PREAMBLE}dist.recv(x, src=(rank - 1) % size)\ndist.send(x, dst=(rank + 1) % size)\n"
SKIPPED_LAST = f"{LOOP_PREAMBLE}    if rank != 1 or step != 4:\n        dist.all_reduce(x)\ndist.recv(x)\n"
EARLY_EXIT = f"{PREAMBLE}dist.barrier()\nif rank == 2:\n    sys.exit()\ndist.all_reduce(x)\n"
LONE_SEND = f"{PREAMBLE}if rank == 0:\n    dist.send(x, dst=1, tag=3)\nif rank == 1:\n    dist.recv(x, src=0, tag=4)\n"
ROUNDS = f"{LOOP_PREAMBLE}    if rank != 1 or step != 3:\n        dist.all_reduce(x)\n    dist.barrier()\n"
EXTRA = f"{LOOP_PREAMBLE}    if rank == 2 and step == 3:\n        dist.broadcast(x, 0)\n    dist.barrier()\n"
SHAPE = f"{PREAMBLE}x = torch.ones(4 - (rank == 2))\ndist.all_reduce(x)\n"
DTYPE = f"{PREAMBLE}x = x if rank else x.int()\ndist.all_reduce(x)\n"
HALF = f"{PREAMBLE}if rank == 2:\n    time.sleep(1)\ndist.all_reduce(x.half() if rank == 2 else x)\n"
OPERATION = f"{PREAMBLE}dist.all_reduce(x, dist.ReduceOp.SUM if rank else dist.ReduceOp.MAX)\n"
ROOT = f"{PREAMBLE}dist.broadcast(x, src=0 if rank else 1)\n"
ORDER = f"{PREAMBLE}dist.all_reduce(x)\nif rank:\n    dist.barrier()\nelse:\n    dist.reduce(x, 0)\n"
MESSAGE = f"{PREAMBLE}if rank == 0:\n    dist.send(x, dst=1)\nif rank == 1:\n    dist.recv(torch.ones(3), src=0)\n"
SPLIT_SIZES = f"""{PREAMBLE}
gives = [torch.ones(1 + (rank == 1)) for _ in range(3)]
dist.all_to_all([torch.ones(1) for _ in range(3)], gives)
"""
RAISES = f"{PREAMBLE}def inner():\n    raise ValueError('bad number')\nif rank == 1:\n    inner()\ndist.barrier()\n"
STATUS = f"{PREAMBLE}dist.all_reduce(x)\nif rank == 1:\n    sys.exit(3)\ndist.barrier()\n"


CASES = {
    "cycle": (CYCLE, DeadlockError, "dist.recv(", ["a cycle of waits: rank 0 -> rank 2 -> rank 1 -> rank 0", "isend"]),
    "skipped": (
        SKIPPED_LAST,
        DeadlockError,
        "dist.all_reduce(",
        [
            "ranks 0, 2  wait in all_reduce #4 of group 0 (16 B), entered by ranks 0, 2, not by rank 1",
            "rank 1  waits in recv from any rank",
            "rank 1 skipped all_reduce #4",
            "ranks 0, 2 wait in it",
        ],
    ),
    "early": (
        EARLY_EXIT,
        RankFailed,
        "dist.all_reduce(x)",
        ["rank 2 ended while others wait for it", "rank 2  has ended"],
    ),
    "lone send": (LONE_SEND, DeadlockError, "dist.send(", ["tag 3", "tag 4", "no matching recv is posted"]),
    "rounds": (ROUNDS, CollectiveMismatch, "dist.barrier(", ["collective #6", "rank 1  made the other call"]),
    "extra": (EXTRA, CollectiveMismatch, "dist.broadcast(", ["collective #3", "rank 2 entered: broadcast"]),
    "shape": (SHAPE, CollectiveMismatch, "dist.all_reduce(", ["[4 x float32]", "[3 x float32]", "smaller last batch"]),
    "dtype": (DTYPE, CollectiveMismatch, "dist.all_reduce(", ["float32", "int32", "a different dtype"]),
    "half": (HALF, CollectiveMismatch, "dist.all_reduce(", ["a different dtype (float16, not float32)", "autocast"]),
    "operation": (OPERATION, CollectiveMismatch, "dist.all_reduce(", ["op=sum", "op=max", "a different reduction ("]),
    "root": (ROOT, CollectiveMismatch, "dist.broadcast(", ["root=0", "root=1", "a different root (rank "]),
    "order": (ORDER, CollectiveMismatch, "dist.reduce(", ["barrier", "reduce op=sum root=0"]),
    "message": (MESSAGE, CollectiveMismatch, "dist.recv(", ["rank 0 sends 4 x float32", "receives into 3 x float32"]),
    "shares": (
        SPLIT_SIZES,
        CollectiveMismatch,
        "dist.all_to_all(",
        ["rank 1 sends 2 elements to rank 0", "which expects 1"],
    ),
    "raises": (RAISES, RankFailed, "raise ValueError", ["rank 1 raised ValueError: bad number", "in inner"]),
    "status": (STATUS, RankFailed, "", ["rank 1 exited early, with exit status 3"]),
}


@pytest.mark.extended
@pytest.mark.parametrize(("text", "kind", "at", "fragments"), CASES.values(), ids=CASES)
def test_message_names_ranks_lines_and_cause(text, kind, at, fragments, simulate, tmp_path):
    with pytest.raises(kind) as caught:
        simulate(text, ranks=3)
    message = str(caught.value)
    for word in fragments:
        assert word in message, message
    if at:
        assert f"{tmp_path}/script.py:{line_of(text, at)} in " in message, message
    record = caught.value.record
    assert isinstance(record, RunRecord)
    assert record.interrupted == kind.__name__ and len(record.logs) == 3


def test_error_of_one_rank_carries_its_cause_and_rank(simulate):
    with pytest.raises(RankFailed) as caught:
        simulate(RAISES)
    assert caught.value.__cause__.type_name == "ValueError"
    assert caught.value.rank == 1


def test_wait_timeout_uses_virtual_time(simulate):
    text = f"""{PREAMBLE}
from datetime import timedelta
if rank == 0:
    work = dist.irecv(x, src=1)
    try:
        work.wait(timedelta(seconds=3600))
    except RuntimeError as error:
        print("timed out", time.monotonic() > 3600)
        work.wait()
else:
    time.sleep(7200)
    dist.send(x, dst=0)
"""
    record = simulate(text)
    assert record.logs[0].end > 7200 and record.wall < 10


@pytest.fixture
def long_look(monkeypatch):
    """Make measuring CPU time exceed the busy threshold, as on a host with many processes."""
    look = processes.os_process_group_cpu_time

    def long_look(groups):
        until = time.thread_time() + 2 * scheduler.MIN_BUSY_CPU_SECONDS
        while time.thread_time() < until:
            pass
        return look(groups)

    monkeypatch.setattr(processes, "os_process_group_cpu_time", long_look)


@pytest.mark.extended
def test_rank_blocked_outside_simulation_times_out(tmp_path, long_look):
    text = f"{PREAMBLE}import threading\ngate = threading.Event()\nif rank == 1:\n    gate.wait(60)\ndist.barrier()\n"
    (tmp_path / "script.py").write_text(text)
    with raises_with(RankFailed, match="no progress", rank=1) as caught:
        simulate_script(Launch(str(tmp_path / "script.py"), (), ranks=2, timeout=2), (), load_cluster("ethernet-1g"), 2)
    assert f"script.py:{line_of(text, 'gate.wait')} in" in str(caught.value)


@pytest.mark.extended
def test_deadlock_is_detected_despite_idle_threads(simulate, monkeypatch, long_look):
    monkeypatch.setattr(scheduler, "EXTERNAL_THREAD_TIMEOUT", 1.0)
    thread = "import threading\nthreading.Thread(target=threading.Event().wait, args=(60,), daemon=True).start()\n"
    with raises_with(RankFailed, match="ended while", rank=1):
        simulate(f"{PREAMBLE}{thread}if rank == 0:\n    dist.barrier()\n")


@pytest.mark.extended
def test_strategy_waiting_for_exited_rank_raises(simulate, monkeypatch):
    monkeypatch.setattr(scheduler, "EXTERNAL_THREAD_TIMEOUT", 1.0)
    text = """
import torch, geartrain
from geartrain.strategies import parse
ctx = geartrain.init()
model = torch.nn.Linear(2, 2)
with geartrain.attach(parse("dear"), model, torch.optim.SGD(model.parameters()), ctx) as optimizer:
    for step in range(3 - ctx.rank):
        model(torch.ones(1, 2)).sum().backward()
        optimizer.step()
"""
    with raises_with(RankFailed, match="ended while", rank=1) as caught:
        simulate(text)
    assert str(processes.__file__).partition("engines")[0] not in str(caught.value), "it names the user's lines alone"


@pytest.mark.extended
@pytest.mark.parametrize("compute", [ConstantCompute(1e-6), None])
@pytest.mark.parametrize("body", ["dist.all_reduce(x)", "x.add_(1)"])
def test_keyboard_interrupt_returns_partial_record(body, compute, simulate, monkeypatch):
    def interrupt(self) -> None:
        time.sleep(0.5)
        raise KeyboardInterrupt

    monkeypatch.setattr(scheduler.Scheduler, "_wait_until_finished", interrupt)
    record = simulate(f"{PREAMBLE}while True:\n    {body}\n", compute=compute)
    assert record.interrupted and "keyboard" in record.interrupted
    assert len(record.logs) == 2


@pytest.mark.extended
def test_deadlock_report_for_many_ranks_is_short(simulate):
    with pytest.raises(DeadlockError) as caught:
        simulate(f"{PREAMBLE}if rank:\n    dist.barrier()\nelse:\n    dist.recv(x)\n", ranks=40)
    message = str(caught.value)
    assert "ranks 1-39  wait in barrier #0" in message
    assert len(message.splitlines()) < 12
    assert not re.search(r"site-packages|geartrain/simulator/simulated", message)
