"""Measure the accuracy of emulated links: bandwidth, latency, relay load, all-reduce and startup time.

    python benchmarks/emulated_links.py [rates] [delays] [collectives] [start]

Prints the configured value, measured value and error for each case. Load only slows measurements down, so the best of
`TRIES` is shown next to the median and the host's load. Requires permission to create network namespaces.
"""

from __future__ import annotations

import sys
import time
from statistics import median

import torch
import torch.distributed as dist

from geartrain.distributed.collectives.ring import ring_all_reduce
from geartrain.engines.emulated.engine import EmulatedEngine
from geartrain.perf.cluster import Cluster, Device, LinkSpec, Matrix, NodeGroup, Star
from geartrain.perf.comm.collectives import plan_collective
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.training.core.context import Context

TRIES = 5


def cluster(topology: Star | Matrix) -> Cluster:
    device = Device(name="any", flops={"fp32": 1e12}, memory=1 << 30, memory_bandwidth=1e11, source="chosen")
    count = len(topology.bandwidth) if isinstance(topology, Matrix) else 16
    return Cluster(name="bench", source="chosen", nodes=(NodeGroup(count=count, device=device),), topology=topology)


class Stream:
    """Times one message of `size` bytes from rank 0 to rank 1."""

    def __init__(self, size: int) -> None:
        self.size = size

    def __call__(self, ctx: Context) -> list[float]:
        tensor, took = torch.zeros(self.size // 4), []
        for _ in range(TRIES):
            dist.barrier(ctx.workers)
            begun = time.monotonic()
            if ctx.rank == 0:
                dist.send(tensor, 1)
            elif ctx.rank == 1:
                dist.recv(tensor, 0)
            took.append(time.monotonic() - begun)
        return took


class AllReduce:
    """Times gloo's or geartrain's ring all-reduce, excluding one warm-up call."""

    def __init__(self, size: int, own: bool) -> None:
        self.size, self.own = size, own

    def __call__(self, ctx: Context) -> list[float]:
        tensor, took = torch.zeros(self.size // 4), []
        for _ in range(TRIES + 1):
            dist.barrier(ctx.workers)
            begun = time.monotonic()
            if self.own:
                ring_all_reduce(tensor, ctx.workers)
            else:
                dist.all_reduce(tensor, group=ctx.workers)
            took.append(time.monotonic() - begun)
        return took[1:]


def noop(ctx: Context) -> None:
    dist.barrier(ctx.workers)


def line(name: str, wanted: float, took: list[float], record: RunRecord) -> None:
    best, usual = min(took), median(took)
    busy = record.emulation["host_busy"]
    errors = f"{best / wanted - 1:+.1%} (median {usual / wanted - 1:+.1%})"
    print(f"{name:<52} wanted {wanted * 1e3:9.2f} ms  best {best * 1e3:9.2f} ms  {errors}  host {busy:.0%}", flush=True)


def slowest(record: RunRecord) -> list[float]:
    """Return the slowest rank's time for each repeat."""
    return [max(times) for times in zip(*record.results, strict=True)]


def measure_bandwidths() -> None:
    for mtu in ("1500 B", "9000 B"):
        for rate in (50e6, 100e6, 400e6, 1e9, 2.5e9, 10e9):
            wire = LinkSpec(bandwidth=rate / 8, latency="0 s", mtu=mtu)
            size = int(min(rate / 8 * 0.5, 200e6))
            record = EmulatedEngine().run(Stream(size), cluster(Star(link=wire)), workers=2)
            line(f"stream, {rate / 1e6:g} Mbit/s, mtu {mtu}", size / wire.goodput, record.results[1], record)


def measure_latencies() -> None:
    for latency in (200e-6, 500e-6, 1e-3, 5e-3, 20e-3):
        record = EmulatedEngine().run(
            noop, cluster(Star(link=LinkSpec(bandwidth="1 Gbit/s", latency=latency))), workers=2
        )
        (ping,) = record.emulation["delay"]["pings"]
        print(
            f"delay by {record.emulation['delay']['by']}: asked {latency * 1e6:g} us, least {ping['least'] * 1e6:.0f}, "
            f"median {ping['median'] * 1e6:.0f}",
            flush=True,
        )
    for rate in (400e6, 1e9, 2.5e9):
        wire = LinkSpec(bandwidth=rate / 8, latency="1 ms")
        size = int(rate / 8 * 0.5)
        record = EmulatedEngine().run(Stream(size), cluster(Star(link=wire)), workers=2)
        line(f"stream through the relay, {rate / 1e6:g} Mbit/s, 1 ms", size / wire.goodput, record.results[1], record)
        print(f"    relay: {record.emulation['delay']['relay']}")


def collectives() -> None:
    cases = ((4, 400e6, 10), (4, 400e6, 40), (8, 100e6, 10))
    for workers, rate, megabytes in cases:
        for own in (False, True):
            for mtu in ("1500 B", "9000 B"):
                wire = LinkSpec(bandwidth=rate / 8, latency="0 s", mtu=mtu)
                size = megabytes * 1_000_000
                record = EmulatedEngine().run(AllReduce(size, own), cluster(Star(link=wire)), workers=workers)
                plan = plan_collective("all_reduce", workers, size, element_size=4, algorithm="ring")
                whose = "own ring" if own else "gloo"
                name = f"{whose} all-reduce {megabytes} MB, {workers} at {rate / 1e6:g} Mbit/s, mtu {mtu}"
                line(name, plan.time(0.0, wire.goodput), slowest(record), record)


def start() -> None:
    for workers in (2, 4, 8):
        took = []
        for _ in range(4):
            begun = time.monotonic()
            EmulatedEngine().run(
                noop, cluster(Star(link=LinkSpec(bandwidth="1 Gbit/s", latency="0 s"))), workers=workers
            )
            took.append(time.monotonic() - begun)
        print(f"{workers} nodes, whole run of nothing: first {took[0]:.2f} s, then {min(took[1:]):.2f} s", flush=True)


if __name__ == "__main__":
    chosen = sys.argv[1:] or ["rates", "delays", "collectives", "start"]
    parts = {"rates": measure_bandwidths, "delays": measure_latencies, "collectives": collectives, "start": start}
    for part in chosen:
        parts[part]()
