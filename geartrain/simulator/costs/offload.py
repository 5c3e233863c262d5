"""The cost of rounds whose state is in host memory; see `geartrain.comm.exchange.offloaded_reducer`."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable

import torch
from torch import Tensor

from geartrain.comm.offload_plan import split_into_buckets
from geartrain.common.compute_accounting import OpCostSequence, is_op_timing_paused, redirect_op_costs_to
from geartrain.common.op_cost import OpCost, host_device_copy_cost
from geartrain.simulator.capture.op_cost import ZERO_COST, ExecutedOp, OpRecorder
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.bucket import BucketCost, Shapes, has_device_memory, host_op_time
from geartrain.simulator.costs.elastic import is_elastic
from geartrain.simulator.step_cost import sum_traffic


def offloaded_reduction_cost(
    bucket_cost: Callable[[Shapes], BucketCost],
    shapes: Shapes,
    dtype: torch.dtype,
    placement: Placement,
    *,
    bucket_numel: int,
    values_on_host: bool,
) -> BucketCost:
    """Return the cost of a flat tensor in an `OffloadedReducer`, given that of a bucket on the device.

    Its buckets take turns, so all kernels count as `encode_time`, and all transfers and copies as `comm_time`.
    Only the copies of `CompressedMomentum` count as `encode_time`, because they block the training step.
    """
    codec_time = 0.0
    comm_time = 0.0
    latency = 0.0
    copied_bytes = 0
    blocking_bytes = 0
    offloaded_bytes = 0
    resident_bytes = 0
    scratch_bytes = 0
    server_bytes = 0
    traffic = []
    for bucket_shapes, count in Counter(split_into_buckets(shapes, bucket_numel)).items():
        bucket = bucket_cost(bucket_shapes)
        history_bytes = bucket.residual_bytes - bucket.codec_state_bytes
        loaded_bytes = history_bytes
        momentum_bytes = bucket.momentum_bytes
        if values_on_host and placement.num_workers > 1:
            loaded_bytes += dtype.itemsize * sum(math.prod(shape) for shape in bucket_shapes)
        if not has_device_memory(placement):
            loaded_bytes = 0
            momentum_bytes = 0
        kernel_time = (bucket.scale_time or 0.0) + bucket.encode_time + bucket.reduce_time + bucket.decode_time
        codec_time += count * kernel_time
        comm_time += count * (bucket.scale_comm_time + bucket.comm_time - bucket.reduce_time)
        latency = max(latency, bucket.latency)
        copied_bytes += count * 2 * (loaded_bytes - momentum_bytes)
        blocking_bytes += count * 2 * momentum_bytes
        offloaded_bytes += count * history_bytes
        resident_bytes += count * bucket.codec_state_bytes
        scratch_bytes = max(scratch_bytes, loaded_bytes + bucket.buffer_bytes + bucket.scratch_bytes)
        server_bytes = max(server_bytes, bucket.server_bytes)
        traffic += [bucket.sent] * count
    return BucketCost(
        encode_time=codec_time + host_op_time([host_device_copy_cost(blocking_bytes)], placement),
        comm_time=comm_time + host_op_time([host_device_copy_cost(copied_bytes)], placement),
        decode_time=0.0,
        latency=latency,
        sent=sum_traffic(traffic, placement.num_ranks),
        residual_bytes=resident_bytes,
        codec_state_bytes=resident_bytes,
        scratch_bytes=scratch_bytes,
        server_bytes=server_bytes,
        offloaded_bytes=offloaded_bytes,
        is_transient=True,
        is_sequential=not is_elastic(placement),
    )


class OffloadedOps:
    """Records the operators of code that uses `geartrain.comm.host_memory`, as a simulated clock would see them.

    Attributes:
        device: The device's kernels.
        host: Host-device copies, and work on the host.
    """

    def __init__(self, run: Callable[[], None]) -> None:
        self.device: list[OpCost] = []
        self.host: list[OpCost] = []
        with redirect_op_costs_to(self), OpRecorder(self._add_kernel):
            run()

    def _add_kernel(self, op: ExecutedOp) -> None:
        if op.cost is not ZERO_COST and not is_op_timing_paused():
            self.device.append(op.cost)

    def add_op_time(self, op_cost: OpCost) -> None:
        self.host.append(op_cost)

    def add_op_times(self, op_costs: OpCostSequence) -> None:
        self.host.extend(op_costs.items)

    def add_copy_time(self, target: Tensor, source: Tensor) -> None:
        target.copy_(source)
