"""SwitchML: the switch adds gradients as they pass, so a worker sends and receives each number once.

    worker i:  for each bucket, in chunks of k numbers, at most s chunks under way:
                   q_i = round(f_c * weight_i * g_i)  as 32-bit integers            f_c a factor of the chunk
                   send packet (i, sequence, q_i);  on the result:  g <- (sum_i q_i) / f_c
                   no result in time: send the same packet again
    switch:    slot = sequence mod s,  version = (sequence div s) mod 2
                   add to pool[version][slot], once for each worker;  all n are there: send the sum to all workers
    w <- w - lr * g                    on every worker, with the task's optimizer

The protocol is in `geartrain.strategies.servers.switchml.protocol`: `switch` (two pools, so that any packet may be lost), `stream`
(the worker's window), `numbers` (block floating point, whose exponents travel one window ahead).

With a power of two as the factor it is `synchronous`, up to the rounding to multiples of 1 / f.
Differs from the paper:
    - The switch is a program at the place of the switch: it has no limit of operations, and it sends a copy of every
      result to each worker itself.
    - A factor of block floating point is rounded down to a power of two, so that integers stay exact.
    - The switch also keeps each worker's newest packet of a slot: a copy that comes late by two phases, which wires of
      one rack do not deliver, would be added to the wrong sum.
    - A retransmission timeout follows the answers that came, and doubles when it passes in vain.
    - What is not finite is told by its exponent and becomes NaN on all workers.
    - One switch at the core; several racks are not aggregated rack by rack.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated

import torch
import torch.distributed as dist

from geartrain.distributed import cost_terms
from geartrain.distributed.collectives.messages import post_recv, post_send, wait_all
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.distributed.exchange.grad_reduce import FunctionSum
from geartrain.perf.cluster.spec import Matrix
from geartrain.perf.memory import Gradients
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.strategies.servers.switchml.cost import Path, aggregation_time
from geartrain.strategies.servers.switchml.protocol.drive import Settings, SwitchedSum, quantising, restoring, serve
from geartrain.strategies.servers.switchml.protocol.packets import HEADER_SIZE
from geartrain.strategies.servers.switchml.protocol.stream import extra_packets
from geartrain.training.authoring import (
    Attachment,
    Context,
    Count,
    Equivalence,
    Loop,
    Needs,
    Positive,
    Range,
    Roles,
    Service,
    ServicePlace,
    Size,
    Strategy,
    StrategyError,
    Task,
    TaskWorker,
    Worker,
    exchanged,
)
from geartrain.training.core.buckets import Layout

PAPER_PAYLOAD = 1024
"""Bytes of integers in a packet where the cluster was not looked at: the larger of the authors' two."""
_USUAL_MTU = 9000  # of a wire whose packets the cluster does not describe, as in the emulated engine
_IP_UDP = 28
_LARGEST = 65_488  # bytes of integers in one UDP packet
_END = 1


@dataclass(frozen=True, kw_only=True)
class SwitchML(Strategy):
    """Gradients are summed in the switch.

        g <- (sum_i round(f weight_i g_i)) / f,   |error| <= n / (2 f),   w <- w - lr * g

    Args:
        payload: bytes of integers per packet, a multiple of 4; none: what the cluster's mtu leaves after headers of 44
            bytes, or 1024, as in the paper, if the program does not read its cluster before. The switch of the paper
            supports 256 and 1024.
        slots: largest number of packets in flight per worker; the switch keeps two pools of this size. In the paper it
            is the bandwidth-delay product / packet size, rounded up to a power of two: 128 at 10 Gbit/s, 512 at 100
            Gbit/s. Fewer are used if the receive buffers are too small for n windows.
        factor: one scaling factor for all chunks; none: block floating point. A gradient above (2^31 - n) / (n factor)
            ends the run. A power of two causes no rounding of its own.
        timeout: seconds without a result before a packet is sent again; 0.01 in the authors' code, 0.001 in the paper.
            On a busy host, a short timeout floods the network.
        loss: probability that a packet is lost, in each direction; drawn from the seed.
        burst: number of packets that are sent together, at most an eighth of a bucket. The simulated engine treats them
            as one message: 1 gives the times of single packets, but simulating megabytes then takes much longer.
        bucket_size, overlap: as for `synchronous`.

    Costs, per worker and bucket of L numbers in P = ceil(L / k) packets: P (16 + payload) bytes and, with block
    floating point, min(s, P) packets of 16 bytes before; the switch sends n times as much. Independent of n, exact
    without loss.

        T = RTT + P b / B  at the least; see `geartrain.strategies.servers.switchml.cost`.   Ring: 2 (n - 1) / n L / B

    Use it if the switch can sum, buckets are large and the network is the bottleneck: it is up to twice as fast as a
    ring. Do not use it if the gradients of one chunk differ by a factor of more than 2^30 / n, because the small ones
    are lost, or if you need the last bits of doubles. It needs a star or two-level cluster.

    Example:
        >>> str(SwitchML(slots=512, payload=1024))
        'switchml:payload=1KiB,slots=512'
    """

    name = "switchml"
    paper = papers.SWITCHML
    needs = Needs(lanes=True, adding_switch=True)
    no_loop = "a switch, or a process in its place, adds the gradients; all ranks of a loop run the script"
    on_resize = "equal"

    payload: Annotated[Size, Range(4, _LARGEST)] | None = None
    slots: Count = 128
    scale: Positive | None = None
    timeout: Positive = 0.01
    packet_loss: Annotated[float, Range(0, 0.5)] = 0.0
    burst: Count = 16
    bucket_size: Size | None = 25 * 2**20
    overlap: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.payload is not None and self.payload % 4:
            raise StrategyError(
                f"switchml: payload={self.payload} holds no whole 32-bit integers; give a multiple of 4"
            )

    def roles(self, num_workers: int) -> Roles:
        return Roles((ServicePlace("switch", "switch"),) if num_workers > 1 else ())

    def planned(
        self, workload: Workload | None, place: Placement, batch: int, model: ComputeModel = ROOFLINE
    ) -> Strategy:
        mtu = _mtu(place)
        if self.payload is not None or mtu is None:
            return self
        return replace(self, payload=min(_LARGEST, max(4, (mtu - _IP_UDP - HEADER_SIZE) // 4 * 4)))

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        return TaskWorker(ctx, task, self.attach) if ctx.role == "worker" else _Switch(self, ctx)

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        make = partial(Aggregation, self, ctx)
        return exchanged(ctx, loop, make, bucket_size=self.bucket_size, overlap=self.overlap)

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(SwitchML(scale=2.0**20), "close", Synchronous(), tolerance=1e-3),
            Equivalence(SwitchML(), "close", Synchronous(), tolerance=1e-3),
            Equivalence(SwitchML(packet_loss=0.05, slots=4), "close", Synchronous(), tolerance=1e-3),
        )

    @property
    def settings(self) -> Settings:
        """What workers and switch agree on."""
        return Settings(
            slots=self.slots,
            width=(self.payload or PAPER_PAYLOAD) // 4,
            factor=self.scale,
            timeout=self.timeout,
            loss=self.packet_loss,
            burst=self.burst,
        )

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        cost_terms.check_services(place, self.roles(place.num_workers).services, self)
        compute = cost_terms.slowest(workload, place, batch, model)
        groups, numels = cost_terms.buckets(workload, self.bucket_size)
        traffic = [self._traffic(numel, place.num_workers) for numel in numels]
        path = self._path(place)
        wires = [self._wire(numel, path) for numel in numels]
        codecs = [self._codec(numel, workload, place, model) for numel in numels]
        seconds = [wire + codec for wire, codec in zip(wires, codecs, strict=True)]
        exposed = cost_terms.exposed_time(compute, workload, groups, seconds, overlap=self.overlap)
        sent = sum(traffic, Traffic())
        many = Traffic(nbytes=place.num_workers * sent.nbytes, messages=place.num_workers * sent.messages)
        return Cost(
            compute=compute.gradient + compute.update,
            exposed_communication=exposed,
            hidden_communication=sum(seconds) - exposed,
            sent=(*[sent] * place.num_workers, *[many] * len(place.services)),
            memory=self._memory(workload, compute.samples, max(numels, default=0)),
            notes=self._notes(place),
        )

    def _memory(self, workload: Workload, samples: int, numel: int) -> dict[str, int]:
        """A bucket that is no whole number of packets is copied, with what is missing."""
        copied = numel * workload.element_size if numel % self.settings.width else 0
        gradients: Gradients = "kept" if self.overlap else "moved"
        return cost_terms.worker_memory(workload, samples, gradients=gradients, beside=copied)

    def _notes(self, place: Placement) -> tuple[str, ...]:
        payload, mtu = self.settings.width * 4, _mtu(place)
        pools = 2 * self.slots * (payload + place.num_workers / 8)
        notes = [f"the switch keeps {pools:.0f} bytes of pools and bits; integers are made before and after the link"]
        if mtu is not None:
            notes.append(f"packets carry {payload} bytes of integers; the mtu of the links is {mtu} bytes")
        if self.packet_loss:
            notes.append("without packets that are lost and sent again")
        return tuple(notes)

    def _packets(self, numel: int) -> tuple[int, int]:
        """Packets of a bucket with integers in them, and without."""
        chunks = -(-numel // self.settings.width)
        return chunks, extra_packets(chunks, self.slots, ahead=self.scale is None)

    def _traffic(self, numel: int, num_workers: int) -> Traffic:
        if num_workers == 1:
            return Traffic()
        full, short = self._packets(numel)
        return Traffic(nbytes=full * self.settings.packet_size + short * HEADER_SIZE, messages=full + short)

    def _path(self, place: Placement) -> Path | None:
        """From a worker to the switch and back, for packets of all workers at once; None for a worker alone."""
        workers = range(place.num_workers)
        if place.num_workers == 1:
            return None
        switch, settings = place.num_workers, self.settings
        up = cost_terms.transfer_time(place, [(worker, switch, settings.packet_size) for worker in workers])
        down = cost_terms.transfer_time(place, [(switch, worker, settings.packet_size) for worker in workers])
        there = max(place.route(worker, switch).latency for worker in workers)
        back = max(place.route(switch, worker).latency for worker in workers)
        rate = settings.packet_size / max(up - there, down - back)
        return Path(round_trip=there + back, rate=rate)

    def _wire(self, numel: int, path: Path | None) -> float:
        if path is None or not numel:
            return 0.0
        settings = self.settings
        return aggregation_time(
            path,
            num_packets=self._packets(numel)[0],
            packet=settings.packet_size,
            slots=self.slots,
            burst=self.burst,
            ahead=self.scale is None,
        )

    def _codec(self, numel: int, workload: Workload, place: Placement, model: ComputeModel) -> float:
        """Seconds in which the slowest worker makes integers of numbers, and numbers of sums."""
        if place.num_workers == 1:
            return 0.0
        works = [make(numel, workload.element_size, workload.dtype) for make in (quantising, restoring)]
        return sum(cost_terms.slowest_time(work, place, model) for work in works)


def _mtu(place: Placement) -> int | None:
    """Bytes that a wire to the switch takes in a packet; None where no switch is known."""
    topology = place.cluster.topology
    return None if isinstance(topology, Matrix) else topology.link.mtu or _USUAL_MTU


class Aggregation(FunctionSum):
    """A worker's exchange: buckets go through the switch one after another, in the order in which they are started.

    It has no state: packets are numbered anew when a run goes on, on the switch, too.
    """

    def __init__(self, strategy: SwitchML, ctx: Context, layouts: Sequence[Layout]) -> None:
        self._ctx, self._control = ctx, _control_group(ctx)
        self._sum = SwitchedSum(ctx, strategy.settings, ctx.num_workers)
        super().__init__(ctx, self._sum, ctx.workers, "aggregation" if strategy.overlap else "")

    def close(self) -> None:
        """Tell the switch that this worker has finished."""
        super().close()
        end = torch.zeros(1, device=self._ctx.device)
        wait_all(post_send(end, self._ctx.num_workers, self._control, _END))
        self._sum.close()


class _Switch(Service):
    def __init__(self, strategy: SwitchML, ctx: Context) -> None:
        self._ctx, self._settings = ctx, strategy.settings
        self._control = _control_group(ctx)

    def run(self) -> None:
        """Serve in a lane until every worker has said that it ends; what the lane then waits for never comes."""
        ctx = self._ctx
        ctx.spawn(lambda: serve(ctx, self._settings), "serve", daemon=True)
        ends = [torch.zeros(1, device=ctx.device) for _ in range(ctx.num_workers)]
        wait_all([work for worker, end in enumerate(ends) for work in post_recv(end, worker, self._control, _END)])


def _control_group(ctx: Context) -> dist.ProcessGroup:
    """For saying that the run ends, beside the lane that serves."""
    group = ctx.group(range(ctx.world_size))
    assert group is not None, "every rank is in it"
    return group
