"""Analytical cost model of a step whose gradient buckets are encoded, sent and decoded.

Encoding runs inside backward and lengthens it. Buckets use the link sequentially and are decoded in order:

    start_k = max(ready_k + encoding time so far, end_{k-1}),   end_k = start_k + comm_k
    after backward, for each k:  now <- max(now, end_k) + decode_k;   stalls count as exposed
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache

from geartrain.common.op_cost import OpCost, host_device_copy_cost
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel, ComputeTimeFn
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.bucket import (
    BucketCost,
    Shapes,
    host_op_time,
    make_time_estimator,
    with_offloaded_memory,
    with_server_memory,
)
from geartrain.simulator.costs.elastic import commit_seconds, exchange_latency
from geartrain.simulator.memory import GradientStorage
from geartrain.simulator.step_cost import Cost, sum_traffic
from geartrain.simulator.workload.spec import Workload

BucketCostFn = Callable[[Shapes, str, ComputeTimeFn], BucketCost]
"""Maps a bucket's tensor shapes, its dtype such as "bf16", and a timer of operators to its cost on several workers."""


@dataclass(frozen=True)
class ExchangeTimes:
    """Seconds per step spent on gradient compression and communication.

    Attributes:
        codec: Encoding and decoding time.
        comm: Total transfer time.
        exposed: Time stalled on transfers.
        codec_host: Time that the host takes to launch the codec's kernels.
    """

    codec: float
    comm: float
    exposed: float
    codec_host: float = 0.0


def estimate_exchange_times(
    ready: Sequence[float],
    backward_end: float,
    buckets: Sequence[BucketCost],
    *,
    blocking: bool = False,
    launch_delay: float = 0.0,
) -> ExchangeTimes:
    """Estimate the codec, transfer and stall times of one step.

    Args:
        ready: Time at which each bucket's gradients are ready, excluding codec time.
        backward_end: Time at which backward ends, excluding codec time.
        buckets: Bucket costs, in start order.
        blocking: Whether each exchange blocks as soon as it starts.
        launch_delay: Time for which the last bucket's encoding waits for the host. Earlier transfers continue.
    """
    encode_times = [bucket.encode_time for bucket in buckets]
    if launch_delay:
        encode_times[-1] += launch_delay

    now = 0.0
    link_free_at = 0.0
    codec_time = 0.0
    exposed = 0.0

    # During backward, each bucket is encoded and sent. A codec with shared scales sends only those for now.
    arrivals: list[float] = []
    for ready_time, bucket, encode_time in zip(ready, buckets, encode_times, strict=True):
        if bucket.scale_time is None:
            compute_time = encode_time
            transfer_time = bucket.comm_time
        else:
            compute_time = bucket.scale_time
            transfer_time = bucket.scale_comm_time
        # The codec time and the stalls of earlier buckets have delayed backward.
        now = max(now, ready_time + codec_time + exposed) + compute_time
        codec_time += compute_time
        if bucket.is_sequential:
            link_free_at += bucket.encode_time
        link_free_at = max(now, link_free_at) + transfer_time
        arrivals.append(link_free_at)
        if blocking:
            exposed = exposed + link_free_at - now
            now = link_free_at
    now = max(now, backward_end + codec_time)

    # After backward, the buckets that were waiting for their scales are encoded and sent.
    for index, bucket in enumerate(buckets):
        if bucket.scale_time is not None:
            exposed += max(0.0, arrivals[index] - now)
            now = max(now, arrivals[index]) + encode_times[index]
            codec_time += encode_times[index]
            link_free_at = max(now, link_free_at) + bucket.comm_time
            arrivals[index] = link_free_at

    # Finally, all buckets are decoded in order.
    for arrival, bucket in zip(arrivals, buckets, strict=True):
        exposed += max(0.0, arrival - now)
        now = max(now, arrival) + bucket.decode_time
        codec_time += bucket.decode_time

    comm_time = sum(bucket.comm_time + bucket.scale_comm_time for bucket in buckets)
    return ExchangeTimes(codec=codec_time, comm=comm_time, exposed=exposed)


def bucketed_step_cost(
    workload: Workload,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel,
    bucket_cost: BucketCostFn,
    *,
    bucket_size: int | None,
    overlap: bool,
    num_microbatches: int = 1,
    blocking: bool = False,
    optimizer_fraction: float = 1.0,
    bucket_numel: int | None = None,
) -> Cost:
    """Estimate the cost of a step that exchanges gradients bucket by bucket.

    Args:
        bucket_cost: Returns the cost of one bucket.
        bucket_size, overlap, num_microbatches: The strategy's options.
        blocking: Whether each exchange blocks as soon as it starts.
        optimizer_fraction: Fraction of the optimizer state that the optimizer still holds.
        bucket_numel: The largest number of values in a bucket if the state is offloaded.
    """
    microbatches = cost_terms.split_microbatches(placement, batch, num_microbatches)
    _, first_sizes = microbatches[0]  # the largest, which set the peak memory
    _, last_sizes = microbatches[-1]  # the ones whose backward overlaps with the exchange
    compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model, batch_sizes=last_sizes)
    accumulates = num_microbatches > 1
    last_pass = compute
    if accumulates:
        last_pass = cost_terms.with_gradient_additions(compute, workload, placement, compute_model)

    groups, _ = cost_terms.plan_buckets(workload, bucket_size, bucket_numel)
    buckets, times = _exchange_times(
        workload, placement, last_pass, compute_model, groups, overlap, bucket_cost, blocking
    )
    accumulation_time = cost_terms.accumulation_time(workload, placement, microbatches, compute_model)
    memory = _estimate_memory(workload, max(first_sizes), buckets, overlap, accumulates, optimizer_fraction)
    return _step_cost(placement, compute, accumulation_time, buckets, times, memory)


def delayed_step_cost(
    workload: Workload,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel,
    bucket_cost: BucketCostFn,
    *,
    bucket_size: int | None,
    num_microbatches: int,
    includes_weighting: bool,
    looks_ahead: bool,
    bucket_numel: int | None = None,
) -> Cost:
    """Estimate the cost of a step whose gradients are exchanged during the next one.

        step = max(t_c, transfers of all buckets) + weighting, encoding and decoding

    Args:
        includes_weighting: Whether `bucket_cost` includes the multiplication by the worker's weight.
        looks_ahead: Whether t_c includes a provisional step; see `LookAheadHooks`.
        bucket_numel: The largest number of values in a bucket if the state is offloaded.
    """
    microbatches = cost_terms.split_microbatches(placement, batch, num_microbatches)
    _, first_sizes = microbatches[0]
    _, last_sizes = microbatches[-1]
    compute = cost_terms.slowest_worker_compute(
        workload, placement, batch, compute_model, buckets=False, batch_sizes=last_sizes
    )
    # Copy into a flat tensor and out of the other one, tensor by tensor.
    model_copies = 2.0
    host_copies = 2
    in_flight_bytes = 2 * workload.gradient_bytes
    is_offloaded = bucket_numel is not None
    if looks_ahead:
        # Also keep the own gradients, save the weights in two stages, restore them, and copy the optimizer's state.
        model_copies = (4 if is_offloaded else 6) + workload.optimizer_state
        host_copies = 6
    num_copies = round(model_copies * len(workload.parameters))
    copy_seconds = cost_terms.memory_bound_op_time(placement, 2 * model_copies, num_copies, workload, compute_model)
    if is_offloaded:
        copy_seconds += host_op_time([host_device_copy_cost(host_copies * workload.gradient_bytes)], placement)
    step = compute.forward_backward + copy_seconds
    step += compute.update_after(copy_seconds, num_copies * compute.host_per_kernel)
    step += cost_terms.accumulation_time(workload, placement, microbatches, compute_model)

    groups, _ = cost_terms.plan_buckets(workload, bucket_size, bucket_numel)
    temporaries = 0
    if looks_ahead:
        step += compute.queued_update
        temporaries = _provisional_step_bytes(workload, groups, is_offloaded=is_offloaded)
    estimate_time = make_time_estimator(placement, compute_model)
    cached_cost = cache(bucket_cost)
    buckets = []
    for group in groups:
        shapes = tuple(workload.parameters[index].shape for index in group)
        buckets.append(cached_cost(shapes, workload.gradient_dtype or workload.dtype, estimate_time))

    # Weighting, encoding and decoding run between two exchanges, so they hide no communication.
    weighting = 0.0
    if placement.num_workers > 1 and not includes_weighting:
        weighting = cost_terms.memory_bound_op_time(placement, 2, len(buckets), workload, compute_model)
    codec = 0.0
    transfer = exchange_latency(placement, (bucket.latency for bucket in buckets)) + commit_seconds(placement)
    for bucket in buckets:
        codec += bucket.decode_time
        transfer += bucket.comm_time
        if bucket.scale_time is None:
            codec += bucket.encode_time
        else:  # What lies between two phases runs in the background.
            codec += bucket.scale_time
            transfer += bucket.scale_comm_time + bucket.encode_time
    exposed = max(0.0, transfer - step)

    memory = cost_terms.worker_memory(
        workload,
        max(first_sizes),
        gradients="kept" if num_microbatches > 1 else "fresh",
        post_backward_temporaries=max([temporaries, *(bucket.scratch_bytes for bucket in buckets)]),
        in_flight=0 if is_offloaded else in_flight_bytes,
        payloads=sum(bucket.buffer_bytes for bucket in buckets),
        residual=sum(bucket.residual_bytes for bucket in buckets),
    )
    cost = Cost(
        compute=step + weighting,
        codec=codec,
        exposed_communication=exposed,
        hidden_communication=transfer - exposed,
        sent=sum_traffic((bucket.sent for bucket in buckets), placement.num_ranks),
        memory=memory,
    )
    if is_offloaded:
        residual_bytes = sum(bucket.offloaded_bytes for bucket in buckets)
        cost = with_offloaded_memory(cost, placement, in_flight=in_flight_bytes, residual=residual_bytes)
    return with_server_memory(cost, placement, max((bucket.server_bytes for bucket in buckets), default=0))


def _provisional_step_bytes(workload: Workload, groups: Sequence[Sequence[int]], *, is_offloaded: bool) -> int:
    """Return the memory of a provisional step beyond that of the gradients. It copies one bucket at a time."""
    largest = max(sum(workload.parameters[index].numel for index in group) for group in groups)
    fraction = largest / sum(parameter.numel for parameter in workload.parameters)
    update_bytes = 0 if workload.memory is None else workload.memory.update
    nbytes = round(fraction * ((1 + workload.optimizer_state) * workload.gradient_bytes + update_bytes))
    if is_offloaded:
        return nbytes
    return max(0, nbytes - workload.gradient_bytes)  # Its gradients are views of a buffer.


def step_cost_for_bucket_assignment(
    workload: Workload,
    placement: Placement,
    compute: cost_terms.StepComputeTimes,
    compute_model: ComputeModel,
    groups: Sequence[Sequence[int]],
    overlap: bool,
    bucket_cost: BucketCostFn,
    *,
    optimizer_fraction: float = 1.0,
) -> Cost:
    """Estimate the cost of a training step with a given assignment of gradients to buckets.

    `groups` holds each bucket's indices into `workload.parameters`, in the order the buckets are sent.
    """
    buckets, times = _exchange_times(workload, placement, compute, compute_model, groups, overlap, bucket_cost, False)
    memory = _estimate_memory(workload, compute.max_local_batch_size, buckets, overlap, False, optimizer_fraction)
    return _step_cost(placement, compute, 0.0, buckets, times, memory)


def _exchange_times(
    workload: Workload,
    placement: Placement,
    compute: cost_terms.StepComputeTimes,
    compute_model: ComputeModel,
    groups: Sequence[Sequence[int]],
    overlap: bool,
    bucket_cost: BucketCostFn,
    blocking: bool,
) -> tuple[list[BucketCost], ExchangeTimes]:
    parameters = workload.parameters
    shapes = []
    for group in groups:
        shapes.append(tuple(parameters[index].shape for index in group))
    dtype = workload.gradient_dtype or workload.dtype
    # Repeated layers give many buckets of the same shapes.
    cached_cost = cache(bucket_cost)
    device_time = make_time_estimator(placement, compute_model)
    buckets = [cached_cost(bucket_shapes, dtype, device_time) for bucket_shapes in shapes]
    ready = [compute.forward_backward] * len(groups)
    if overlap:
        ready = cost_terms.grad_ready_times(compute, workload, groups)

    # Codecs launch many small kernels, so the host can become the bottleneck. Time the same operators on the host.
    codec_host = 0.0
    launch_delay = 0.0
    if compute.host_per_kernel and any(bucket.encode_time or bucket.decode_time for bucket in buckets):

        def host_time(op_costs: Sequence[OpCost]) -> float:
            return compute.host_per_kernel * sum(op_cost.num_kernels for op_cost in op_costs)

        launches = [cached_cost(bucket_shapes, dtype, host_time) for bucket_shapes in shapes]
        codec_host = sum((launch.scale_time or 0.0) + launch.encode_time + launch.decode_time for launch in launches)
        host_at_backward_end = compute.host - workload.update_kernels * compute.host_per_kernel
        host_lead = compute.forward_backward - host_at_backward_end
        launch_delay = _launch_delay(buckets, launches, host_lead)

    times = estimate_exchange_times(
        ready, compute.forward_backward, buckets, blocking=blocking, launch_delay=launch_delay
    )
    return buckets, replace(times, codec_host=codec_host)


def _step_cost(
    placement: Placement,
    compute: cost_terms.StepComputeTimes,
    accumulation_time: float,
    buckets: Sequence[BucketCost],
    times: ExchangeTimes,
    memory: dict[str, int],
) -> Cost:
    latency = exchange_latency(placement, (bucket.latency for bucket in buckets))
    commit = commit_seconds(placement)
    update = compute.update_after(times.exposed + times.codec + latency + commit, times.codec_host)
    cost = Cost(
        compute=accumulation_time + compute.forward_backward + update,
        codec=times.codec,
        exposed_communication=times.exposed + latency,
        wait=commit,
        hidden_communication=times.comm - times.exposed,
        sent=sum_traffic((bucket.sent for bucket in buckets), placement.num_ranks),
        memory=memory,
        notes=(f"gradients are sent in {len(buckets)} bucket(s)",),
    )
    cost = with_offloaded_memory(cost, placement, residual=sum(bucket.offloaded_bytes for bucket in buckets))
    return with_server_memory(cost, placement, max((bucket.server_bytes for bucket in buckets), default=0))


def _launch_delay(buckets: Sequence[BucketCost], launches: Sequence[BucketCost], host_lead: float) -> float:
    """Return the seconds for which the device waits for the host to launch compression kernels.

    Args:
        buckets, launches: Costs of the buckets with codec times on the device and on the host.
        host_lead: Seconds by which the host would be ahead of the device after backward, without compression.
    """
    device = sum((bucket.scale_time or 0.0) + bucket.encode_time for bucket in buckets)
    host = sum((launch.scale_time or 0.0) + launch.encode_time for launch in launches)
    return max(0.0, host - device - host_lead)


def _estimate_memory(
    workload: Workload,
    samples: int,
    buckets: Sequence[BucketCost],
    overlap: bool,
    accumulates: bool,
    optimizer_fraction: float,
) -> dict[str, int]:
    """Return a worker's memory use, in bytes by category.

    Compressed buckets stay allocated until the next step, and the codec's scratch memory may add to the peak of
    backward.
    """
    scratch_bytes = max((bucket.scratch_bytes for bucket in buckets), default=0)
    backward_scratch_bytes = 0
    if overlap and len(buckets) > 1:  # A single bucket is not ready before backward ends.
        backward_scratch_bytes = scratch_bytes
    if any(bucket.is_transient for bucket in buckets):
        storage: GradientStorage = "kept" if accumulates else "fresh"
        added_bytes = 0
    else:
        storage = cost_terms.gradient_storage(overlap or accumulates)
        # Gradients move into the buckets only in the last micro-batch, so until then their sum is a second copy.
        added_bytes = workload.gradient_bytes if accumulates else 0
    return cost_terms.worker_memory(
        workload,
        samples,
        optimizer=optimizer_fraction,
        gradients=storage,
        added=added_bytes,
        backward_temporaries=backward_scratch_bytes,
        post_backward_temporaries=scratch_bytes,
        payloads=sum(bucket.buffer_bytes for bucket in buckets),
        residual=sum(bucket.residual_bytes for bucket in buckets),
    )
