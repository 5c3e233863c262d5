"""Rank programs for real processes, defined at module level so that they can be pickled."""

import multiprocessing
import os
import signal
import subprocess
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from geartrain.common.errors import NonFiniteLossError
from geartrain.common.torch_compat import add_group_to_world
from geartrain.core.context import Context


def collectives(ctx: Context) -> dict[str, list[float]]:
    n, me, group = ctx.num_workers, ctx.rank, ctx.workers

    def whole() -> torch.Tensor:
        return torch.arange(4.0 * n) + me

    def empty(count: int) -> torch.Tensor:
        return torch.zeros(count)

    out: dict[str, torch.Tensor] = {name: whole() for name in ("all_reduce", "broadcast", "reduce")}
    dist.all_reduce(out["all_reduce"])
    dist.broadcast(out["broadcast"], 1)
    dist.reduce(out["reduce"], 0)
    out["all_gather"] = empty(4 * n)
    dist.all_gather_single(out["all_gather"], whole()[:4], group=group)
    out["gather"] = empty(4 * n)
    dist.gather(whole()[:4], list(out["gather"].chunk(n)) if me == 1 else None, dst=1)
    out["scatter"] = empty(4)
    dist.scatter(out["scatter"], list(whole().chunk(n)) if me == 0 else None, src=0)
    out["reduce_scatter"] = empty(4)
    dist.reduce_scatter_single(out["reduce_scatter"], whole())
    out["all_to_all"] = empty(4 * n)
    dist.all_to_all_single(out["all_to_all"], whole())
    dist.barrier()
    return {name: tensor.tolist() for name, tensor in out.items()}


def messages(ctx: Context) -> list[float]:
    got, other = torch.zeros(3), 1 - ctx.rank
    if ctx.rank == 0:
        dist.send(torch.ones(3), group_dst=other, group=ctx.workers, tag=7)
        dist.send(2 * torch.ones(3), group_dst=other, group=ctx.workers, tag=7)
        work = dist.irecv(got, group_src=other, group=ctx.workers)
        assert work is not None and not work.is_completed()
        work.wait()
        assert work.is_completed()
    else:
        source = dist.recv(got, tag=7)
        assert source == other
        dist.recv(got, other, tag=7)
        works = dist.batch_isend_irecv([dist.P2POp(dist.isend, got + 1, other)])
        works[0].wait()
    return got.tolist()


def worlds(ctx: Context) -> tuple[int | None, int, int, list[float], str]:
    total = torch.tensor([1.0])
    dist.all_reduce(total, group=ctx.everyone)
    # A strict subset, made by all, in an order of its own.
    pair = ctx.group([ctx.world_size - 1, 0])
    half = torch.tensor([float(ctx.rank)])
    if pair is not None:
        dist.broadcast(half, group=pair, group_src=0)
    workers = dist.get_world_size() if ctx.role == "worker" else None
    assert ctx.role == "worker" or not dist.is_initialized()
    return workers, ctx.everyone.size(), int(total), half.tolist(), ctx.role


@dataclass(frozen=True)
class Train:
    """Trains a small model with DDP. `plain` bypasses the recording group."""

    plain: bool
    view: bool = False

    def __call__(self, ctx: Context) -> tuple[list[float], dict[str, torch.Tensor], float]:
        group = ctx.workers
        if self.plain:
            group = group.inner  # type: ignore[attr-defined]
            add_group_to_world(group, "plain", "gloo", range(ctx.num_workers))
        torch.manual_seed(1)
        model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))
        ddp = nn.parallel.DistributedDataParallel(
            model, process_group=group, bucket_cap_mb=0.1, gradient_as_bucket_view=self.view
        )
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
        random = torch.Generator().manual_seed(ctx.rank)
        losses = []
        for step in range(5):
            ctx.mark_step(step, "begin")
            inputs, targets = torch.randn(16, 64, generator=random), torch.randn(16, 10, generator=random)
            optimizer.zero_grad()
            loss = (ddp(inputs) - targets).square().mean()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
            ctx.mark_step(step, "end", loss=loss.item())
        return losses, model.state_dict(), ctx.clock.now()


def deadlines(ctx: Context) -> list[object]:
    """Rank 0 gives up waiting twice, and gets every message all the same."""
    group = ctx.group([0, 1])
    assert group is not None
    if ctx.rank == 1:
        dist.barrier()  # no message may arrive before rank 0 has given up, however late it runs
        for value in (1.0, 2.0, 3.0):
            dist.send(torch.tensor([value]), group=group, group_dst=0)
        dist.barrier()
        return []
    queue = ctx.queue()
    found: list[Any] = []

    def receive() -> None:
        buffer = torch.zeros(1)
        while True:
            dist.recv(buffer, group=group, group_src=1)
            queue.put(buffer.item())

    ctx.spawn(receive, "receiver", daemon=True)
    try:
        queue.get(ctx.clock.now() + 0.05)
    except TimeoutError:
        found.append("late")
    dist.barrier()
    found += [queue.get(ctx.clock.now() + 30) for _ in range(3)]
    task = ctx.spawn(lambda: queue.put("from a background task"), "putter")
    task.join()
    found.append(queue.get())
    dist.barrier()
    return found


def any_source(ctx: Context) -> list[tuple[int, float]]:
    """The server answers two requests from each worker, in arrival order."""
    requests, answers = ctx.group(range(ctx.world_size)), ctx.group(range(ctx.world_size))
    assert requests is not None and answers is not None
    server, value, seen = ctx.world_size - 1, torch.zeros(1), []
    if ctx.role == "worker":
        for turn in range(2):
            dist.send(torch.tensor([10.0 * ctx.rank + turn]), group=requests, group_dst=server, tag=3)
            dist.recv(value, group=answers, group_src=server)
            seen.append((server, value.item()))
        return seen
    for _ in range(2 * ctx.num_workers):
        source = ctx.recv_any(value, requests, tag=3)
        seen.append((source, value.item()))
        dist.send(value + 100, group=answers, group_dst=source)
    return seen


def parent_process(ctx: Context) -> int:
    return os.getppid()


def streams(ctx: Context) -> tuple[list[int], bool]:
    first, second = ctx.rng("a"), ctx.rng("b")
    values = [int(torch.randint(1 << 30, (1,), generator=rng)) for rng in (first, second)]
    with ctx.trace.span("work"):
        ctx.trace.count("things", 2)
        ctx.trace.count("things", 3)
    return values, ctx.rng("a") is first


@dataclass(frozen=True)
class FailingProgram:
    """One rank fails in step 3 as given by `how`, while the others sleep or block in a collective."""

    how: str
    others: str = "all_reduce"
    rank: int = 1

    def __call__(self, ctx: Context) -> None:
        ctx.mark_step(3, "begin")
        if ctx.rank == self.rank:
            time.sleep(0.2)
            self.fail(ctx)
        if self.others == "sleep":
            time.sleep(60)
        dist.all_reduce(torch.ones(1), group=ctx.everyone)

    def fail(self, ctx: Context) -> None:
        match self.how:
            case "raise":
                raise ValueError("a wrong value")
            case "unprintable":
                raise Unprintable
            case "not finite":
                raise NonFiniteLossError("the loss is nan", rank=ctx.rank, step=3)
            case "background":
                ctx.spawn(self._in_background, "helper")
                time.sleep(60)
            case "exit":
                raise SystemExit(0)
            case "os exit":
                os._exit(0)
            case "sleep loop":
                while True:
                    time.sleep(0.1)
            case "busy loop":
                while True: pass  # fmt: skip  # noqa: E701
            case name:
                os.kill(os.getpid(), signal.Signals[name])
                time.sleep(60)

    def _in_background(self) -> None:
        raise KeyError("in the background")


@dataclass(frozen=True)
class LeavesChildren:
    """Starts a program and a process like a data loader's, which never end, and raises or is killed.

    Args:
        folder: for the numbers of the processes.
    """

    folder: str
    how: str

    def __call__(self, ctx: Context) -> None:
        program = subprocess.Popen(["sleep", "600"])
        loader = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
        loader.start()
        for child in (program.pid, loader.pid):
            Path(self.folder, f"{ctx.rank}-{child}").touch()
        dist.barrier()
        if ctx.rank == 1 and self.how == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        if ctx.rank == 1:
            raise ValueError("a wrong value")
        time.sleep(60)


class Unprintable(Exception):
    def __str__(self) -> str:
        raise KeyError("no text")


def return_unpicklable(ctx: Context) -> object:
    return (step for step in range(2))


def long_run(ctx: Context) -> None:
    for step in range(10_000):
        ctx.mark_step(step, "begin")
        dist.all_reduce(torch.ones(1), group=ctx.everyone)
        time.sleep(0.01)
        ctx.mark_step(step, "end", loss=1.0)
        if step == 5 and ctx.rank == 0:
            print("started", flush=True)


def overhead(ctx: Context) -> tuple[float, float]:
    """Seconds per all-reduce of 4 bytes: recorded, plain, each the best of twenty turns."""
    inner = ctx.workers.inner  # type: ignore[attr-defined]
    tensor, best = torch.zeros(1), [1.0, 1.0]
    for _ in range(20):
        for index, group in enumerate((ctx.workers, inner)):
            inner.barrier().wait()
            begin = time.perf_counter()
            for _ in range(50):
                group.allreduce([tensor]).wait()
            best[index] = min(best[index], (time.perf_counter() - begin) / 50)
    return best[0], best[1]


def returns_early(ctx: Context) -> None:
    ctx.mark_step(0, "begin")
    if ctx.rank != 1:
        dist.all_reduce(torch.ones(4), group=ctx.workers)


def receive_cycle(ctx: Context) -> None:
    dist.recv(torch.ones(4), group=ctx.workers, group_src=1 - ctx.rank)


@dataclass(frozen=True)
class SlowRankProgram:
    """Rank 1 is busy for longer than the engine's timeout while rank 0 waits for it."""

    how: str
    seconds: float

    def __call__(self, ctx: Context) -> float:
        if ctx.rank == 1 and self.how == "sleeps":
            time.sleep(self.seconds)
        elif ctx.rank == 1:
            until = time.monotonic() + self.seconds
            while time.monotonic() < until:
                torch.ones(100, 100) @ torch.ones(100, 100)
        tensor = torch.ones(1)
        dist.all_reduce(tensor, group=ctx.workers)
        return tensor.item()


def print_pids(ctx: Context) -> None:
    dist.barrier(group=ctx.workers)
    child = subprocess.Popen(["sleep", "600"])
    os.write(1, f"{os.getpid()} {child.pid}\n".encode())  # in one piece, as print() does not: both ranks write at once
    while True:
        dist.all_reduce(torch.ones(1), group=ctx.workers)
        time.sleep(0.01)


def waits_for_event(ctx):
    if ctx.rank == 1:
        threading.Event().wait()
    dist.barrier()


def waits_for_store(ctx):
    if ctx.rank == 1:
        dist.HashStore().get("never")
    dist.barrier()
