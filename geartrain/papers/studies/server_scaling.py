"""Check two scaling formulas by simulation: Amdahl's law, and the number of parameter servers needed.

    devices    each computes 1 / G of the work; a barrier and the serial part follow
    servers    while computing, a worker pushes one gradient shard to each of N servers, and pulls as many
               bytes once that server has received all pushes

This checks the formulas of `geartrain.planning.scaling_bounds` under the virtual clock.

Source: Zou and others, 2017, arXiv 1709.06622, lemmas 1 and 2, recalled.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError
from geartrain.distributed.collectives.p2p import post_recv, post_send, wait_all
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.workloads import get_workload
from geartrain.perf.capture.compute_accounting import add_simulated_op_time
from geartrain.perf.cluster.device import Device
from geartrain.perf.cluster.placement import ServicePlacement
from geartrain.perf.cluster.spec import Cluster, LinkSpec, NodeGroup, Star
from geartrain.perf.compute.models import OpCost, Roofline
from geartrain.training.core.context import Context

_PUSH_TAG = 1
_PULL_TAG = 2
_REL_TOL = 1e-6


def parameter_bytes(*, workload: str) -> float:
    """Bytes of all parameters of a model."""
    return float(get_workload(workload).gradient_bytes)


def simulated_speedup(*, devices: int, overhead: float) -> float:
    """Return the simulated speedup of `devices` devices over one.

    Args:
        overhead: Ratio of serial to parallelizable time.
    """
    return _step_time_with_serial_part(1, overhead) / _step_time_with_serial_part(devices, overhead)


def simulated_scaling_efficiency(*, devices: int, overhead: float) -> float:
    """Return the simulated scaling efficiency: the speedup over one device divided by `devices`."""
    return simulated_speedup(devices=devices, overhead=overhead) / devices


def _step_time_with_serial_part(devices: int, overhead: float) -> float:
    def program(ctx: Context) -> None:
        ctx.mark_step(0, "begin")
        add_simulated_op_time(_fixed_time_op(1 / devices))
        dist.barrier(group=ctx.workers)
        add_simulated_op_time(_fixed_time_op(overhead))
        ctx.mark_step(0, "end")

    return _simulate_step_time(program, workers=devices, servers=0, rate=1e9, steps=1)


def simulated_round_time(*, workload: str, workers: int, servers: int, bandwidth: float, compute: float) -> float:
    """Return the simulated seconds of a parameter-server step whose pushes and pulls overlap with compute.

    Args:
        workload: Workload whose parameters are sent.
        bandwidth: Bytes per second of every link, per direction.
        compute: Compute seconds per round.
    """
    program = _PushPullProgram(
        parameter_bytes=parameter_bytes(workload=workload), workers=workers, servers=servers, compute_seconds=compute
    )
    return _simulate_step_time(program, workers=workers, servers=servers, rate=bandwidth, steps=_PushPullProgram.steps)


def fewest_servers(*, workload: str, workers: int, bandwidth: float, compute: float) -> float:
    """Return the fewest parameter servers, up to one per worker, that hide all communication in a simulation."""
    for servers in range(1, workers + 1):
        seconds = simulated_round_time(
            workload=workload, workers=workers, servers=servers, bandwidth=bandwidth, compute=compute
        )
        if seconds <= compute * (1 + _REL_TOL):
            return float(servers)
    raise ConfigurationError(
        f"{workload} on {workers} workers is network-bound: even one server per worker cannot hide communication "
        f"behind {compute:g} s of compute; use a larger batch, or compress the gradients"
    )


@dataclass(frozen=True)
class _PushPullProgram:
    """Callable for each rank in which workers push gradients and pull weights from servers while computing."""

    parameter_bytes: float
    workers: int
    servers: int
    compute_seconds: float
    steps = 2

    def __call__(self, ctx: Context) -> None:
        shard = torch.empty(round(self.parameter_bytes / 4 / self.servers), device=ctx.device)
        for step in range(self.steps):
            ctx.mark_step(step, "begin")
            if ctx.role == "worker":
                background = ctx.spawn(lambda: self._push_and_pull(ctx, shard), "exchange")
                add_simulated_op_time(_fixed_time_op(self.compute_seconds))
                background.join()
            else:
                self._serve(ctx, shard)
            ctx.mark_step(step, "end")

    def _push_and_pull(self, ctx: Context, shard: torch.Tensor) -> None:
        servers = range(self.workers, self.workers + self.servers)
        wait_all([work for rank in servers for work in post_send(shard, rank, ctx.everyone, _PUSH_TAG)])
        wait_all([work for rank in servers for work in post_recv(shard, rank, ctx.everyone, _PULL_TAG)])

    def _serve(self, ctx: Context, shard: torch.Tensor) -> None:
        workers = range(self.workers)
        wait_all([work for rank in workers for work in post_recv(shard, rank, ctx.everyone, _PUSH_TAG)])
        wait_all([work for rank in workers for work in post_send(shard, rank, ctx.everyone, _PULL_TAG)])


def _fixed_time_op(seconds: float) -> OpCost:
    return OpCost("compute", flop=seconds * 1e12, nbytes=0.0)


def _simulate_step_time(
    program: Callable[[Context], None], *, workers: int, servers: int, rate: float, steps: int
) -> float:
    """Return the slowest worker's step time on 1 TFLOP/s devices with a zero-latency switch."""
    device = Device(name="device", flops={"fp32": 1e12}, memory=1 << 40, memory_bandwidth=1e15, source="chosen")
    cluster = Cluster(
        name="servers",
        nodes=(NodeGroup(count="any", device=device),),
        topology=Star(link=LinkSpec(bandwidth=rate, latency=0.0)),
        source="chosen",
    )
    services = (ServicePlacement("server"),) * servers
    record = SimulatedEngine(Roofline()).run(program, cluster, workers=workers, services=services, meta=True)
    marks = [mark for log in record.logs[:workers] for mark in log.steps]
    return (max(mark.end for mark in marks) - min(mark.begin for mark in marks)) / steps
