"""Test programs for emulated ranks, defined at module level so that they can be pickled."""

import time

import torch
import torch.distributed as dist

from geartrain.common.compute_accounting import untimed
from geartrain.core.context import Context

SIZE = 4_000_000


def time_all_reduces(ctx: Context) -> list[float]:
    """Return the durations of all-reduces of `SIZE` bytes, in seconds."""
    tensor, took = torch.ones(SIZE // 4), []
    for step in range(4):
        dist.barrier(ctx.workers)
        ctx.mark_step(step, "begin")
        start = time.monotonic()
        dist.all_reduce(tensor, group=ctx.workers)
        took.append(time.monotonic() - start)
        ctx.mark_step(step, "end", loss=0.0)
    return took


def time_compute_steps(ctx: Context) -> list[float]:
    """Time three steps of four operators and an all-reduce, then one untimed step."""
    took, one = [], torch.ones(8)
    for step in range(4):
        dist.barrier(ctx.workers)
        ctx.mark_step(step, "begin")
        start = ctx.clock.now()
        if step < 3:
            for _ in range(4):
                one = one * 1.0
        else:
            with untimed():
                for _ in range(4):
                    one = one * 1.0
        took.append(ctx.clock.now() - start)
        dist.all_reduce(one, group=ctx.workers)
        ctx.mark_step(step, "end", loss=0.0)
    return took


def time_steps_with_faults(ctx: Context) -> list[tuple[float, float, float]]:
    """Run for three seconds. Return each step's start and the times of 8 ms compute and a 1 MB all-reduce."""
    tensor, one, timings = torch.ones(250_000), torch.ones(8), []
    while not timings or timings[-1][0] < 3.0:
        dist.barrier(ctx.workers)
        start = ctx.clock.now()
        ctx.clock.sleep(0.0)  # The device must not begin before `start`, even if reading the clock was slow.
        with untimed():
            tensor[:] = start
        one = one * 1.0
        ctx.clock.sleep(0.0)
        computed = ctx.clock.now()
        with untimed():
            dist.all_reduce(tensor, group=ctx.workers)
            mean = float(tensor[0]) / 2
        timings.append((mean, computed - start, ctx.clock.now() - computed))
    return timings


def time_background_task(ctx: Context) -> float:
    """Return the seconds that a background task's computation takes."""
    queue = ctx.queue()

    def work() -> None:
        one = torch.ones(8)
        for _ in range(4):
            one = one * 1.0
        queue.put(one)

    start = ctx.clock.now()
    ctx.spawn(work, "worker")
    queue.get()
    return ctx.clock.now() - start


def send_to_server(ctx: Context) -> None:
    """Each worker sends 2 MB to the service, which is the last rank."""
    tensor = torch.ones(500_000)
    if ctx.role == "worker":
        dist.send(tensor, group=ctx.everyone, group_dst=ctx.world_size - 1)
        return
    for source in range(ctx.num_workers):
        dist.recv(tensor, group=ctx.everyone, group_src=source)


def time_long_transfer(ctx: Context) -> float:
    """Return the seconds that 40 MB take from rank 0 to rank 1."""
    tensor = torch.ones(10_000_000)
    start = ctx.clock.now()
    dist.broadcast(tensor, src=0, group=ctx.workers)
    return ctx.clock.now() - start
