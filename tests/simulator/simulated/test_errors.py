"""Tests that failed simulations end quickly, explain the cause and restore the process state."""

import inspect
import logging
import os
import random
import re
import sys
import threading
import time
import warnings
from datetime import timedelta

import numpy as np
import pytest
import torch
import torch.distributed as dist

import geartrain as gt
from geartrain.common.errors import CollectiveMismatch, DeadlockError, RankFailed
from geartrain.core.trace.rank_log import RunRecord
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.compute.models import ConstantCompute
from geartrain.simulator.simulated.discrete_event import scheduler
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.raising import raises_with

pytestmark = pytest.mark.timeout(60)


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


def simulate(program, workers=2, **options):
    """Run `program(ctx, x)` on each rank, where `x` is a tensor of four ones."""
    engine = SimulatedEngine(**options)
    return engine.run(lambda ctx: program(ctx, torch.ones(4)), load_cluster("ethernet-10g"), workers=workers)


def location_of(program, fragment):
    lines, first = inspect.getsourcelines(program)
    number = next(number for number, line in enumerate(lines, first) if fragment in line)
    return f"{__file__}:{number} in "


def receive_cycle(ctx, x):
    dist.recv(x, src=(ctx.rank - 1) % 3)
    dist.send(x, dst=(ctx.rank + 1) % 3)


def skip_last_all_reduce(ctx, x):
    for step in range(5):
        if ctx.rank != 1 or step != 4:
            dist.all_reduce(x)
    dist.recv(x)


def return_early(ctx, x):
    dist.barrier()
    if ctx.rank != 2:
        dist.all_reduce(x)


def different_tags(ctx, x):
    if ctx.rank == 0:
        dist.send(x, dst=1, tag=3)
    if ctx.rank == 1:
        dist.recv(x, src=0, tag=4)


def skip_one_all_reduce(ctx, x):
    for step in range(5):
        if ctx.rank != 1 or step != 3:
            dist.all_reduce(x)
        dist.barrier()


def extra_broadcast(ctx, x):
    for step in range(5):
        if ctx.rank == 2 and step == 3:
            dist.broadcast(x, 0)
        dist.barrier()


def different_shapes(ctx, x):
    dist.all_reduce(x[:3] if ctx.rank == 2 else x)


def different_dtypes(ctx, x):
    dist.all_reduce(x if ctx.rank else x.int())


def late_half_precision(ctx, x):
    if ctx.rank == 2:
        ctx.clock.sleep(1)
        x = x.half()
    dist.all_reduce(x)


def different_reductions(ctx, x):
    dist.all_reduce(x, dist.ReduceOp.SUM if ctx.rank else dist.ReduceOp.MAX)


def different_roots(ctx, x):
    dist.broadcast(x, src=0 if ctx.rank else 1)


def different_collectives(ctx, x):
    dist.all_reduce(x)
    if ctx.rank:
        dist.barrier()
    else:
        dist.reduce(x, 0)


def short_buffer(ctx, x):
    if ctx.rank == 0:
        dist.send(x, dst=1)
    if ctx.rank == 1:
        dist.recv(x[:3], src=0)


def different_split_sizes(ctx, x):
    split = x[:2] if ctx.rank == 1 else x[:1]
    dist.all_to_all([torch.ones(1) for _ in range(3)], [split] * 3)


def raise_error(ctx, x):
    def inner():
        raise ValueError("bad number")

    if ctx.rank == 1:
        inner()
    dist.barrier()


def exit_with_status(ctx, x):
    dist.all_reduce(x)
    if ctx.rank == 1:
        sys.exit(3)
    dist.barrier()


CASES = {
    "cycle": (
        receive_cycle,
        DeadlockError,
        "dist.recv(",
        ["a cycle of waits: rank 0 -> rank 2 -> rank 1 -> rank 0", "isend"],
    ),
    "skipped": (
        skip_last_all_reduce,
        DeadlockError,
        "dist.all_reduce(",
        [
            "ranks 0, 2  wait in all_reduce #4 of group workers (16 B), entered by ranks 0, 2, not by rank 1",
            "rank 1  waits in recv from any rank",
            "rank 1 skipped all_reduce #4",
            "ranks 0, 2 wait in it",
        ],
    ),
    "early": (
        return_early,
        RankFailed,
        "dist.all_reduce(x)",
        ["rank 2 ended while others wait for it", "rank 2  has ended"],
    ),
    "lone send": (different_tags, DeadlockError, "dist.send(", ["tag 3", "tag 4", "no matching recv is posted"]),
    "rounds": (
        skip_one_all_reduce,
        CollectiveMismatch,
        "dist.barrier(",
        ["collective #6", "rank 1  made the other call"],
    ),
    "extra": (extra_broadcast, CollectiveMismatch, "dist.broadcast(", ["collective #3", "rank 2 entered: broadcast"]),
    "shape": (
        different_shapes,
        CollectiveMismatch,
        "dist.all_reduce(",
        ["[4 x float32]", "[3 x float32]", "smaller last batch"],
    ),
    "dtype": (different_dtypes, CollectiveMismatch, "dist.all_reduce(", ["float32", "int32", "a different dtype"]),
    "half": (
        late_half_precision,
        CollectiveMismatch,
        "dist.all_reduce(",
        ["a different dtype (float16, not float32)", "autocast"],
    ),
    "operation": (
        different_reductions,
        CollectiveMismatch,
        "dist.all_reduce(",
        ["op=sum", "op=max", "a different reduction ("],
    ),
    "root": (different_roots, CollectiveMismatch, "dist.broadcast(", ["root=0", "root=1", "a different root (rank "]),
    "order": (different_collectives, CollectiveMismatch, "dist.reduce(", ["barrier", "reduce op=sum root=0"]),
    "message": (
        short_buffer,
        CollectiveMismatch,
        "dist.recv(",
        ["rank 0 sends 4 x float32", "receives into 3 x float32"],
    ),
    "shares": (
        different_split_sizes,
        CollectiveMismatch,
        "dist.all_to_all(",
        ["rank 1 sends 2 elements to rank 0", "which expects 1"],
    ),
    "raises": (raise_error, RankFailed, "raise ValueError", ["rank 1 raised ValueError: bad number", "in inner"]),
    "status": (exit_with_status, RankFailed, "", ["rank 1 (worker) exited early, with exit status 3"]),
}


@pytest.mark.parametrize(("program", "kind", "at", "fragments"), CASES.values(), ids=CASES)
def test_message_names_ranks_lines_and_cause(program, kind, at, fragments):
    with pytest.raises(kind) as caught:
        simulate(program, workers=3)
    message = str(caught.value)
    for word in fragments:
        assert word in message, message
    if at:
        assert location_of(program, at) in message, message
    record = caught.value.record
    assert isinstance(record, RunRecord)
    assert record.interrupted == kind.__name__ and len(record.logs) == 3


def test_error_of_one_rank_carries_its_cause_and_rank():
    with pytest.raises(RankFailed) as caught:
        simulate(raise_error)
    assert isinstance(caught.value.__cause__, ValueError)
    assert caught.value.rank == 1


def test_wait_timeout_uses_virtual_time():
    def program(ctx, x):
        if ctx.rank == 1:
            ctx.clock.sleep(7200)
            return dist.send(x, dst=0)
        work = dist.irecv(x, src=1)
        with pytest.raises(TimeoutError):
            work.wait(timedelta(seconds=3600))
        timed_out_at = ctx.clock.now()
        work.wait()
        return timed_out_at

    record = simulate(program)
    assert record.results[0] == 3600
    assert record.logs[0].end > 7200 and record.wall < 10


@pytest.mark.extended
def test_rank_blocked_outside_simulation_times_out():
    def program(ctx, x):
        while ctx.rank == 1:
            time.sleep(0.5)
        dist.barrier()

    with raises_with(RankFailed, match="no progress", rank=1) as caught:
        simulate(program, timeout=2)
    assert location_of(program, "time.sleep") in str(caught.value)


def test_strategy_waiting_for_exited_rank_raises():
    def program(ctx, x):
        model = torch.nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters())
        with gt.attach(model, optimizer, strategy=parse("dear"), ctx=ctx):
            for _ in range(3 - ctx.rank):
                model(x).sum().backward()
                optimizer.step()

    with raises_with(RankFailed, match="ended while", rank=1) as caught:
        simulate(program)
    assert "geartrain/simulator" not in str(caught.value)


@pytest.mark.extended
@pytest.mark.parametrize("compute", [ConstantCompute(1e-6), None])
@pytest.mark.parametrize("operation", [dist.all_reduce, torch.neg_])
def test_keyboard_interrupt_returns_partial_record(operation, compute, monkeypatch):
    def interrupt(self) -> None:
        time.sleep(0.5)
        raise KeyboardInterrupt

    def program(ctx, x):
        while True:
            operation(x)

    monkeypatch.setattr(scheduler.Scheduler, "_wait_until_finished", interrupt)
    record = simulate(program, compute=compute)
    assert record.interrupted and "keyboard" in record.interrupted
    assert len(record.logs) == 2


def test_deadlock_report_for_many_ranks_is_short():
    def program(ctx, x):
        if ctx.rank == 0:
            dist.recv(x)
        else:
            dist.barrier()

    with pytest.raises(DeadlockError) as caught:
        simulate(program, workers=40)
    message = str(caught.value)
    assert "ranks 1-39  wait in barrier #0" in message
    assert len(message.splitlines()) < 12
    assert not re.search(r"site-packages|geartrain/simulator/simulated", message)
