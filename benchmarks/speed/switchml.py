"""All-reduce through an emulated switch against geartrain's and gloo's rings on the same links.

A busy host penalizes the switch most, so the table includes the host's load.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import product

import torch
import torch.distributed as dist

from benchmarks.common.results import Header, Outputs
from benchmarks.common.tasks import emulated_star
from benchmarks.common.timing import format_ms, slowest_worker_seconds, time_after_barriers
from geartrain.comm.collectives.ring import ring_all_reduce
from geartrain.core.context import Context
from geartrain.papers.switchml.method import SwitchML
from geartrain.papers.switchml.protocol.transport import LossyDatagramSocket, SwitchAllReduce, run_switch
from geartrain.simulator.cluster import LinkSpec, Placement, ServicePlacement
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.emulated.engine import EmulatedEngine

SWITCH = (ServicePlacement("switch", "switch"),)
IMPLEMENTATIONS = ("switch", "our ring", "gloo")


@dataclass(frozen=True)
class AllReduceTimer:
    """A rank's entry point that times one implementation. `strategy` provides the packet format."""

    implementation: str
    strategy: SwitchML
    nbytes: int

    def __call__(self, ctx: Context) -> list[float]:
        control = ctx.group(range(ctx.world_size))
        if ctx.role != "worker":
            socket = LossyDatagramSocket(ctx, self.strategy.protocol_config)
            ctx.spawn(lambda: run_switch(ctx, self.strategy.protocol_config, socket), "serve", daemon=True)
            for worker in range(ctx.num_workers):
                dist.recv(torch.zeros(1), group=control, group_src=worker)
            return []
        reduce = {
            "switch": SwitchAllReduce(ctx, self.strategy.protocol_config, ctx.num_workers),
            "our ring": ring_all_reduce,
            "gloo": lambda tensor, group: dist.all_reduce(tensor, group=group),
        }[self.implementation]
        tensor = torch.ones(self.nbytes // 4)
        repeats = 5
        seconds = time_after_barriers(lambda: reduce(tensor, ctx.workers), ctx.workers, repeats)
        assert bool((tensor == ctx.num_workers ** (1 + repeats)).all()), "the sums are wrong"
        dist.send(torch.zeros(1), group=control, group_dst=ctx.num_workers)
        return seconds


def all_reduce(quick: bool) -> Outputs:
    workers, nbytes = (2, 40_000) if quick else (8, 5_000_000)
    yield Header("link", "MTU", *IMPLEMENTATIONS, "speedup over our ring", "highest host load")
    for bandwidth, mtu in [("100 Mbit/s", 9000)] if quick else product(("100 Mbit/s", "400 Mbit/s"), (9000, 1500)):
        cluster = emulated_star(LinkSpec(bandwidth=bandwidth, latency="0 s", mtu=f"{mtu} B"))
        slots, burst = (256, 32) if mtu < 4000 else (96, 12)
        strategy = SwitchML(slots=slots, burst=burst, timeout=0.1)
        strategy = resolve_with_costs(strategy, None, Placement(cluster, workers, SWITCH), workers)
        timers = [AllReduceTimer(name, strategy, nbytes) for name in IMPLEMENTATIONS]
        records = [EmulatedEngine().run(timer, cluster, workers=workers, services=SWITCH) for timer in timers]
        seconds = [min(slowest_worker_seconds(record)) for record in records]
        load = max(record.emulation["host_busy"] for record in records)
        yield bandwidth, mtu, *map(format_ms, seconds), f"{seconds[1] / seconds[0]:.2f}", f"{load:.0%}"
