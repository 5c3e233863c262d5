"""SwitchML: the switch sums gradients in flight, so a worker sends and receives each value once.

    worker i:  for each bucket, in chunks of k values, with at most s chunks in flight:
                   q_i = round(f_c * weight_i * g_i)  as 32-bit integers            f_c a factor of the chunk
                   send packet (i, sequence, q_i);  on the result:  g <- (sum_i q_i) / f_c
                   no result in time: send the same packet again
    switch:    slot = sequence mod s,  version = (sequence div s) mod 2
                   add to pool[version][slot], once for each worker;  all n are there: send the sum to all workers
    w <- w - lr * g                    on every worker, with the task's optimizer

The `protocol` subpackage has the switch (two pools, so that any packet may be lost), the worker's sliding window, and
quantization (block floating point, with exponents sent one window ahead).

The factor is a power of two, so it is `ddp`, up to the rounding to multiples of 1 / f.
Differs from the paper:
    - The switch is a program placed at the switch. It has no limit on operations, and it unicasts each result.
    - A factor of block floating point is rounded down to a power of two, so that integers stay exact.
    - The switch tracks each worker's newest packet per slot. Otherwise a duplicate delayed by two phases, which
      does not happen within one rack, would be added to the wrong sum.
    - The retransmission timeout adapts to measured round trips, and doubles when it expires.
    - Non-finite values are signalled by the exponent and become NaN on all workers.
    - One switch at the core; several racks are not aggregated rack by rack.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated

import torch

from geartrain.comm.collectives.background import HostTransfers
from geartrain.comm.collectives.groups import new_world_group
from geartrain.comm.collectives.p2p import post_recv, post_send, wait_all
from geartrain.comm.gradients.grad_reduce import BlockingCollectiveGradReducer
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.gradients.bucket_plan import DEFAULT_BUCKET_SIZE
from geartrain.core.gradients.buckets import bucket_layouts, trainable_parameters
from geartrain.core.options.fields import AccumulationOptions, Count, Positive, Range, Size
from geartrain.core.services import ServicePlacement
from geartrain.core.strategy import Paper, Requirements, Roles, Strategy
from geartrain.core.strategy_api import (
    BucketExchange,
    Context,
    GradientSyncHooks,
    Service,
    StepHooks,
    Task,
    TrainingLoop,
    Worker,
)
from geartrain.papers.switchml.cost import SwitchPath, aggregation_time
from geartrain.papers.switchml.protocol.config import ProtocolConfig
from geartrain.papers.switchml.protocol.packets import HEADER_BYTES
from geartrain.papers.switchml.protocol.quantization import dequantize_cost, quantize_cost
from geartrain.papers.switchml.protocol.sliding_window import num_header_only_packets
from geartrain.papers.switchml.protocol.transport import LossyDatagramSocket, SwitchAllReduce, run_switch
from geartrain.simulator.cluster.spec import Matrix
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.simulator.descriptions import describes
from geartrain.strategies.data_parallel.ddp import DDP

DEFAULT_PAYLOAD_BYTES = 1024
"""Payload bytes per packet if the cluster is unknown: the larger of the paper's two sizes."""
_DEFAULT_MTU = 9000  # For links without an MTU in the cluster file, as in the emulated engine.
_IP_UDP_HEADER_BYTES = 28
_MAX_PAYLOAD_BYTES = 65_488  # The most bytes of integers that fit in one UDP packet.

_SHUTDOWN_TAG = 1


@dataclass(frozen=True, kw_only=True)
class SwitchML(CostBasedChoice, AccumulationOptions, Strategy):
    """Gradients are summed in the switch.

        g <- (sum_i round(f weight_i g_i)) / f,   |error| <= n / (2 f),   w <- w - lr * g

    Here g_i is the gradient of worker i, weight_i its fraction of the global batch, f the quantization scale, and n the
    number of workers.

    Args:
        payload: bytes of integers per packet, a multiple of 4; none: the cluster's MTU minus 44 bytes of headers, or
            1024, as in the paper, if the MTU is unknown. The switch of the paper supports 256 and 1024.
        slots: largest number of packets in flight per worker; the switch keeps two pools of this size. In the paper it
            is the bandwidth-delay product / packet size, rounded up to a power of two: 128 at 10 Gbit/s, 512 at 100
            Gbit/s. Fewer are used if the receive buffers are too small for n windows.
        timeout: seconds without a result before a packet is sent again; 0.01 in the authors' code, 0.001 in the paper.
            On a busy host, a short timeout floods the network.
        packet_loss: probability that a packet is lost, in each direction; drawn from the seed.
        burst: number of packets that are sent together, at most an eighth of a bucket. The simulated engine treats them
            as one message: 1 gives the times of single packets, but simulating megabytes then takes much longer.
        bucket_size, overlap: as for `ddp`.

    Costs, per worker and bucket of L values in P = ceil(4 L / payload) packets: P (16 + payload) bytes and, for the
    exponents, min(slots, P) preceding packets of 16 bytes; the switch sends n times as much. A worker's traffic is
    independent of n, and these counts are exact without packet loss.

        T >= RTT + P b / B; see `geartrain.papers.switchml.cost`.   Ring: 2 (n - 1)/n 4 L/B

    Here RTT is the round-trip time to the switch, b the packet size, and B the link bandwidth.

    Use it if the switch can sum, buckets are large and the network is the bottleneck: it is up to twice as fast as a
    ring. Do not use it if the gradients of one chunk differ by a factor of more than 2^30 / n, because the small ones
    are lost, or if you need full float64 precision. It needs a star or two-level cluster.

    Example:
        >>> str(SwitchML(slots=512, payload=1024))
        'switchml:payload=1KiB,slots=512'
    """

    name = "switchml"
    summary = "in-network aggregation: the switch sums gradients packet by packet"
    paper = Paper(
        title="Scaling Distributed Machine Learning with In-Network Aggregation",
        authors="Amedeo Sapio, Marco Canini, Chen-Yu Ho, Jacob Nelson, Panos Kalnis, Changhoon Kim, "
        "Arvind Krishnamurthy, Masoud Moshref, Dan R. K. Ports, Peter Richtarik",
        year=2021,
        venue="NSDI 2021, arXiv 1903.06701",
        section="abstract, introduction and the authors' code; algorithms 1 to 4 and the evaluation are from memory, "
        "the analytical models are derived",
    )
    needs_dense_gradients = True
    requirements = Requirements(aggregating_switch=True)
    attach_unsupported_reason = (
        "a switch, or a process that replaces it, sums the gradients, but with attach every rank runs your script"
    )
    on_resize = "equal"

    payload: Annotated[Size, Range(4, _MAX_PAYLOAD_BYTES)] | None = None
    slots: Count = 128
    timeout: Positive = 0.01
    packet_loss: Annotated[float, Range(0, 0.5)] = 0.0
    burst: Count = 16
    bucket_size: Size | None = DEFAULT_BUCKET_SIZE
    overlap: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.payload is not None and self.payload % 4:
            raise StrategyError(
                f"switchml: payload={self.payload} must be a multiple of 4 bytes, the size of a 32-bit integer"
            )

    def roles(self, num_workers: int) -> Roles:
        if num_workers == 1:
            return Roles()
        return Roles((ServicePlacement("switch", "switch"),))

    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> Strategy:
        mtu = _mtu(placement)
        if self.payload is not None or mtu is None:
            return self
        # Fill each frame with as many 4-byte integers as fit after the headers.
        num_values = max(1, (mtu - _IP_UDP_HEADER_BYTES - HEADER_BYTES) // 4)
        return replace(self, payload=min(_MAX_PAYLOAD_BYTES, 4 * num_values))

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        if ctx.role == "worker":
            return super().bind(ctx, task)
        return SwitchService(self.protocol_config, ctx)

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        layouts = bucket_layouts(trainable_parameters(loop.model), self.bucket_size)
        exchange = BucketExchange()
        if ctx.num_workers > 1:
            exchange = SwitchExchange(self.protocol_config, ctx, self.overlap)
        return SwitchHooks(loop, layouts, exchange, ctx.workers, overlap=self.overlap)

    @property
    def protocol_config(self) -> ProtocolConfig:
        """The protocol parameters shared by the workers and the switch."""
        return ProtocolConfig(
            slots=self.slots,
            values_per_packet=(self.payload or DEFAULT_PAYLOAD_BYTES) // 4,
            timeout=self.timeout,
            packet_loss=self.packet_loss,
            burst=self.burst,
        )


@describes(SwitchML)
class SwitchMLCostModel(CostModel):
    """The cost of a step of `switchml`."""

    strategy: SwitchML

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        cost_terms.check_services(placement, strategy.roles(placement.num_workers).services, strategy)
        compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
        groups, numels = cost_terms.plan_buckets(workload, strategy.bucket_size)
        num_workers = placement.num_workers
        path = self._path_to_switch(placement)
        seconds = []
        worker_traffic = Traffic()
        for numel in numels:
            quantization_time = self._quantization_time(numel, workload, placement, compute_model)
            seconds.append(self._network_time(numel, path) + quantization_time)
            worker_traffic += self._traffic(numel, num_workers)
        exposed = cost_terms.exposed_comm_time(compute, workload, groups, seconds, overlap=strategy.overlap)

        sent = [worker_traffic] * num_workers
        if num_workers > 1:  # The switch answers every packet of every worker.
            sent.append(
                Traffic(nbytes=num_workers * worker_traffic.nbytes, messages=num_workers * worker_traffic.messages)
            )
        return Cost(
            compute=compute.forward_backward + compute.update_after(exposed),
            exposed_communication=exposed,
            hidden_communication=sum(seconds) - exposed,
            sent=tuple(sent),
            memory=self._worker_memory(workload, compute.max_local_batch_size, max(numels, default=0)),
            notes=self._cost_notes(placement),
        )

    def _worker_memory(self, workload: Workload, samples: int, numel: int) -> dict[str, int]:
        """Return a worker's memory in bytes by category, including a gradient bucket copy padded to whole packets."""
        padded_copy_bytes = 0
        if numel % self.strategy.protocol_config.values_per_packet:
            padded_copy_bytes = numel * workload.element_size
        gradients = cost_terms.gradient_storage(self.strategy.overlap)
        return cost_terms.worker_memory(workload, samples, gradients=gradients, backward_temporaries=padded_copy_bytes)

    def _cost_notes(self, placement: Placement) -> tuple[str, ...]:
        strategy = self.strategy
        payload = strategy.protocol_config.values_per_packet * 4
        mtu = _mtu(placement)
        # Each slot of the two pools holds one payload, and one bit per worker.
        pools = 2 * strategy.slots * (payload + placement.num_workers / 8)
        notes = [
            f"the switch stores {pools:.0f} bytes of slot pools and bitmaps; "
            "quantization runs before and after the transfer"
        ]
        if mtu is not None:
            notes.append(f"packets carry {payload} bytes of integers; the mtu of the links is {mtu} bytes")
        if strategy.packet_loss:
            notes.append("excludes packet loss and retransmission")
        return tuple(notes)

    def _packet_counts(self, numel: int) -> tuple[int, int]:
        """Return how many data packets and exponent-only packets a worker sends for `numel` gradient values."""
        strategy = self.strategy
        chunks = math.ceil(numel / strategy.protocol_config.values_per_packet)
        return chunks, num_header_only_packets(chunks, strategy.slots)

    def _traffic(self, numel: int, num_workers: int) -> Traffic:
        if num_workers == 1:
            return Traffic()
        full, header_only = self._packet_counts(numel)
        return Traffic(
            nbytes=full * self.strategy.protocol_config.packet_size + header_only * HEADER_BYTES,
            messages=full + header_only,
        )

    def _path_to_switch(self, placement: Placement) -> SwitchPath | None:
        """Return the round-trip time and bandwidth to the switch when all workers send; None for one worker."""
        workers = range(placement.num_workers)
        if placement.num_workers == 1:
            return None
        switch = placement.num_workers
        config = self.strategy.protocol_config
        up = cost_terms.transfer_time(placement, [(worker, switch, config.packet_size) for worker in workers])
        down = cost_terms.transfer_time(placement, [(switch, worker, config.packet_size) for worker in workers])
        up_latency = max(placement.route(worker, switch).latency for worker in workers)
        down_latency = max(placement.route(switch, worker).latency for worker in workers)
        bandwidth = config.packet_size / max(up - up_latency, down - down_latency)
        return SwitchPath(round_trip=up_latency + down_latency, bandwidth=bandwidth)

    def _network_time(self, numel: int, path: SwitchPath | None) -> float:
        strategy = self.strategy
        if path is None or not numel:
            return 0.0
        num_packets, _ = self._packet_counts(numel)
        return aggregation_time(
            path,
            num_packets=num_packets,
            packet_bytes=strategy.protocol_config.packet_size,
            slots=strategy.slots,
            burst=strategy.burst,
        )

    def _quantization_time(self, numel: int, workload: Workload, placement: Placement, model: ComputeModel) -> float:
        """Return the slowest worker's seconds for quantizing a bucket and dequantizing its sum."""
        if placement.num_workers == 1:
            return 0.0
        op_costs = [
            quantize_cost(numel, workload.element_size, workload.dtype),
            dequantize_cost(numel, workload.element_size, workload.dtype),
        ]
        return sum(cost_terms.slowest_op_time(op_cost, placement, model) for op_cost in op_costs)


@describes(SwitchML)
class SwitchMLClaims(Claims):
    """The results that `switchml` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(SwitchML(), "close", DDP(), tolerance=1e-3),
            Equivalence(SwitchML(packet_loss=0.05, slots=4), "close", DDP(), tolerance=1e-3),
        )


def _mtu(placement: Placement) -> int | None:
    """Return the MTU of the links to the switch in bytes, or None if the topology has no switch."""
    topology = placement.cluster.topology
    if isinstance(topology, Matrix):
        return None
    return topology.link.mtu or _DEFAULT_MTU


class SwitchHooks(GradientSyncHooks):
    """Gradient hooks for in-switch aggregation, which separately detect the parameters that no worker used.

    Other strategies mark a missing gradient with -0.0, but that marker is lost in the conversion to integers.
    """

    def after_backward(self) -> None:
        super().after_backward()
        with untimed():
            nonzero = []
            for parameter in self._parameters:
                if parameter.grad is not None and parameter.numel() and not parameter.is_meta:
                    nonzero.append(parameter.grad.any())
            # All workers hold the same sums, so they agree on whether the extra all-reduce is needed.
            may_be_unused = bool(nonzero) and not torch.stack(nonzero).all()
        if may_be_unused:
            self._buckets.clear_globally_unused(self._workers)


class SwitchExchange(BlockingCollectiveGradReducer):
    """Sums gradient buckets through the switch, one at a time and in the order they are started.

    It has no state to checkpoint: on resume, the workers and the switch restart their sequence numbers.
    """

    def __init__(self, config: ProtocolConfig, ctx: Context, overlap: bool) -> None:
        self._ctx = ctx
        self._shutdown_group = new_world_group(ctx)
        self._all_reduce = SwitchAllReduce(ctx, config, ctx.num_workers)
        self._transfers = HostTransfers(ctx.device) if ctx.has_own_gpu else None
        task_name = "aggregation" if overlap and self._transfers is None else None
        super().__init__(ctx, self._all_reduce, ctx.workers, task_name)

    def start(self, flat: torch.Tensor) -> None:
        if self._transfers is None:
            super().start(flat)
            return
        # The host sends the previous bucket while the GPU computes this one. It waits for the other workers, so all
        # must do that at the same point.
        self._transfers.run_all()
        self._transfers.add(partial(super().start, flat))

    def wait(self) -> None:
        if self._transfers is not None:
            self._transfers.wait()
        super().wait()

    def close(self) -> None:
        """Tell the switch that this worker has finished."""
        super().close()
        message = torch.zeros(1, device=self._ctx.device)
        wait_all(post_send(message, self._ctx.num_workers, self._shutdown_group, _SHUTDOWN_TAG))
        self._all_reduce.close()


class SwitchService(Service):
    """The switch, which sums the workers' packets until they shut down."""

    def __init__(self, config: ProtocolConfig, ctx: Context) -> None:
        self._ctx = ctx
        self._config = config
        self._shutdown_group = new_world_group(ctx)
        self._socket = LossyDatagramSocket(ctx, config)  # workers wait for it before they load a checkpoint

    def run(self) -> None:
        """Serve packets in a daemon task until every worker has reported that it is finished."""
        ctx = self._ctx
        ctx.spawn(lambda: run_switch(ctx, self._config, self._socket), "serve", daemon=True)
        messages = [torch.zeros(1, device=ctx.device) for _ in range(ctx.num_workers)]
        works = []
        for worker, message in enumerate(messages):
            works += post_recv(message, worker, self._shutdown_group, _SHUTDOWN_TAG)
        wait_all(works)
