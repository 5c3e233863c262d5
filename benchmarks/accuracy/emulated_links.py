"""The accuracy of emulated links: bandwidth, latency and all-reduce times against the configured values.

Load only slows measurements down, so the table has the best repeat next to the median.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import product
from statistics import median

import torch
import torch.distributed as dist

from benchmarks.common.results import Header, Outputs
from benchmarks.common.tasks import emulated_star
from benchmarks.common.timing import format_ms, slowest_worker_seconds, time_after_barriers
from geartrain.comm.collectives.ring import ring_all_reduce
from geartrain.core.context import Context
from geartrain.simulator.cluster import LinkSpec
from geartrain.simulator.emulated.engine import EmulatedEngine
from geartrain.simulator.network.collectives import plan_collective

REPEATS = 5


def send_to_second_rank(tensor: torch.Tensor, group: dist.ProcessGroup) -> None:
    if dist.get_rank(group) == 0:
        dist.send(tensor, 1)
    else:
        dist.recv(tensor, 0)


TRANSFERS = {
    "stream": send_to_second_rank,
    "gloo's all-reduce": lambda tensor, group: dist.all_reduce(tensor, group=group),
    "our ring all-reduce": ring_all_reduce,
}


@dataclass(frozen=True)
class TransferTimer:
    """A rank's entry point that times one of `TRANSFERS`."""

    transfer: str
    nbytes: int

    def __call__(self, ctx: Context) -> list[float]:
        tensor = torch.zeros(self.nbytes // 4)
        return time_after_barriers(lambda: TRANSFERS[self.transfer](tensor, ctx.workers), ctx.workers, REPEATS)


def transfer_row(transfer: str, workers: int, nbytes: int, megabits: int, mtu: int, latency: float = 0.0) -> tuple:
    link = LinkSpec(bandwidth=megabits * 125e3, latency=latency, mtu=f"{mtu} B")
    record = EmulatedEngine().run(TransferTimer(transfer, nbytes), emulated_star(link), workers=workers)
    if transfer == "stream":
        expected = nbytes / link.goodput
    else:
        expected = plan_collective("all_reduce", workers, nbytes, element_size=4, algorithm="ring").time(
            0.0, link.goodput
        )
    seconds = slowest_worker_seconds(record)
    errors = (f"{value / expected - 1:+.1%}" for value in (min(seconds), median(seconds)))
    setting = f"{megabits} Mbit/s, MTU {mtu}" + (f", {format_ms(latency)}" if latency else "")
    return f"{transfer}, {workers} ranks", setting, format_ms(expected), *errors, f"{record.emulation['host_busy']:.0%}"


def link_errors(quick: bool) -> Outputs:
    yield Header("transfer", "link", "expected", "error of the best", "of the median", "host load")
    for megabits, mtu in [(10, 1500)] if quick else product((50, 100, 400, 1000, 2500, 10_000), (1500, 9000)):
        yield transfer_row("stream", 2, min(megabits * 62_500, 200_000_000) // (8 if quick else 1), megabits, mtu)
    for megabits in () if quick else (400, 1000, 2500):
        yield transfer_row("stream", 2, megabits * 62_500, megabits, 1500, latency=1e-3)
    for workers, megabytes, megabits in [(2, 1, 400)] if quick else [(4, 10, 400), (4, 40, 400), (8, 10, 100)]:
        for transfer in ("gloo's all-reduce", "our ring all-reduce"):
            yield transfer_row(transfer, workers, megabytes * 1_000_000, megabits, 1500)
    yield Header("configured latency, us", "lowest", "median")
    for latency in (5e-3,) if quick else (200e-6, 500e-6, 1e-3, 5e-3, 20e-3):
        cluster = emulated_star(LinkSpec(bandwidth="1 Gbit/s", latency=latency))
        (ping,) = EmulatedEngine().run(TransferTimer("stream", 4), cluster, workers=2).emulation["delay"]["pings"]
        yield tuple(f"{1e6 * seconds:.0f}" for seconds in (latency, ping["minimum"], ping["median"]))
