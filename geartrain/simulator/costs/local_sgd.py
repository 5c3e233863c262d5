"""The cost of `local_sgd` with any options. A round's own operators are recorded by running it on meta tensors.

round = period * t_c + sum_k (m_k + max(0, A_k - delay * t_c))

Here t_c is the time of a step, A_k that of the exchange of fragment k, and m_k that of its arithmetic and codec.
With offloaded state, both include their copies between host and device.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, replace

import torch
from torch import nn

from geartrain.comm.exchange_options import ExchangeOptions
from geartrain.common.cache import LRUCache
from geartrain.simulator.capture.op_cost import record_op_costs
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
from geartrain.simulator.costs.exchange import DTYPES, reduction_cost
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.muon import workload_with_muon
from geartrain.simulator.costs.offload import OffloadedOps, offloaded_reduction_cost
from geartrain.simulator.costs.terms import (
    DEFAULT_COMPUTE,
    ComputeModel,
    Cost,
    OpCost,
    Placement,
    StepComputeTimes,
    Workload,
)
from geartrain.simulator.graph.checkpointed_workload import checkpointed_workload
from geartrain.strategies.local.fragment import Fragment
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.strategies.local.offloaded_fragment import OffloadedFragment

_DTYPES_BY_SIZE = {2: torch.bfloat16, 4: torch.float32, 8: torch.float64}
_DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}


@dataclass(frozen=True)
class RoundProfile:
    """What one fragment's round costs apart from its exchange.

    Attributes:
        buckets: The shapes and the dtype, such as "fp32", of each flat tensor that is sent.
        op_costs: The operators that compute the change, take the outer step and merge.
        state_bytes, offloaded_bytes: The fragment's memory with its outer optimizer, on the device and on the host.
        bucket_numel: The size of the parts in which the flat tensors visit the device, or None if they stay there.
        host_ops: The host-device copies and the work on the host that belong to `op_costs`.
        scratch_bytes: The device memory of the slices that those operators work on.
        theta_bytes, optimizer_bytes: The parts of `state_bytes` for the shared model and for its outer optimizer.
    """

    buckets: tuple[tuple[Shapes, str], ...]
    op_costs: tuple[OpCost, ...]
    state_bytes: int
    offloaded_bytes: int = 0
    bucket_numel: int | None = None
    host_ops: tuple[OpCost, ...] = ()
    scratch_bytes: int = 0
    theta_bytes: int = 0
    optimizer_bytes: int = 0


_profiles: LRUCache[tuple[RoundProfile, ...]] = LRUCache(256)


def profile_rounds(
    workload: Workload,
    create_fragments: Callable[[Sequence[nn.Parameter]], dict[int, Fragment]],
    local_weight: float,
    cache_key: Hashable,
    shapes: Shapes | None = None,
) -> tuple[RoundProfile, ...]:
    """Return the profile of each round of a period. `cache_key` stands for the two arguments before it.

    `shapes` selects some of the workload's parameters. Layers with equal shapes then share one profile.
    """
    if shapes is None:
        shapes = tuple(parameter.shape for parameter in workload.parameters)
    dtype = _DTYPES_BY_SIZE[workload.element_size]

    def profile_all() -> tuple[RoundProfile, ...]:
        parameters = [nn.Parameter(torch.empty(shape, dtype=dtype, device="meta")) for shape in shapes]
        return tuple(_profile_round(fragment, local_weight) for fragment in create_fragments(parameters).values())

    return _profiles.get_or_compute((cache_key, shapes, dtype), profile_all)


def _profile_round(fragment: Fragment, local_weight: float) -> RoundProfile:
    def run_round() -> None:
        fragment.pack_changes(lambda: torch.Generator())
        fragment.outer_step()
        fragment.merge(local_weight)

    if fragment.optimizer is not None:
        fragment.outer_step()  # the first step creates the optimizer's state
    state_bytes = sum(tensor.nbytes for tensor in fragment.own_tensors() + fragment.optimizer_tensors())
    messages = fragment.messages
    dtypes = [_DTYPE_NAMES[flat.dtype] for flat in messages.flats]
    buckets = tuple(zip(messages.shapes, dtypes, strict=True))
    if not isinstance(fragment, OffloadedFragment):
        return RoundProfile(
            buckets=buckets,
            op_costs=record_op_costs(run_round),
            state_bytes=state_bytes,
            theta_bytes=sum(flat.nbytes for flat in fragment.theta.flats),
            optimizer_bytes=sum(tensor.nbytes for tensor in fragment.optimizer_tensors()),
        )

    ops = OffloadedOps(run_round)
    offloaded_bytes = sum(tensor.nbytes for tensor in fragment.host_tensors())
    slice_bytes = max(theta.nbytes for _, theta in fragment.theta.slices())
    num_slices = 2 if fragment.snapshot is None else 3  # the loaded tensors, and their difference
    return RoundProfile(
        buckets=buckets,
        op_costs=tuple(ops.device),
        state_bytes=state_bytes - offloaded_bytes,
        offloaded_bytes=offloaded_bytes,
        bucket_numel=messages.bucket_numel,
        host_ops=tuple(ops.host),
        scratch_bytes=num_slices * slice_bytes,
    )


def local_step_times(
    workload: Workload,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel,
    num_microbatches: int,
) -> StepComputeTimes:
    """Return the slowest worker's times. Its earlier micro-batches count as part of the last one's forward pass."""
    microbatches = cost_terms.split_microbatches(placement, batch, num_microbatches)
    _, first_sizes = microbatches[0]
    _, last_sizes = microbatches[-1]
    last = cost_terms.slowest_worker_compute(
        workload, placement, batch, compute_model, buckets=False, batch_sizes=last_sizes
    )
    earlier = cost_terms.accumulation_time(workload, placement, microbatches, compute_model)
    return replace(
        last, forward=earlier + last.forward, host=earlier + last.host, max_local_batch_size=max(first_sizes)
    )


def _server_holds_model(options: ExchangeOptions, placement: Placement) -> bool:
    if not placement.services or not isinstance(options, LocalSGD):
        return False
    return options.server_holds_model(samples_clients=False)


def _flat_tensor_cost(
    options: ExchangeOptions,
    shapes: Shapes,
    dtype: str,
    bucket_numel: int | None,
    placement: Placement,
    compute_model: ComputeModel,
) -> BucketCost:
    estimate_time = make_time_estimator(placement, compute_model)

    def bucket_cost(bucket_shapes: Shapes) -> BucketCost:
        return reduction_cost(
            options,
            bucket_shapes,
            dtype,
            placement,
            estimate_time,
            compute_model=compute_model,
            server_holds_model=_server_holds_model(options, placement),
        )

    if bucket_numel is None:
        return bucket_cost(shapes)
    return offloaded_reduction_cost(
        bucket_cost, shapes, DTYPES[dtype], placement, bucket_numel=bucket_numel, values_on_host=True
    )


def mean_step_cost(
    workload: Workload,
    placement: Placement,
    compute: StepComputeTimes,
    compute_model: ComputeModel,
    rounds: Sequence[RoundProfile],
    options: ExchangeOptions,
    *,
    period: int,
    delay: int,
    warmup: int,
    accumulates: bool,
) -> Cost:
    """Return the cost of a step after the warm-up, averaged over a period.

    Args:
        compute: Compute times of the slowest worker.
        accumulates: Whether gradients of earlier micro-batches live through a forward pass.
    """
    estimate_time = make_time_estimator(placement, compute_model)
    step = compute.forward_backward + compute.update

    # Totals over one period.
    arithmetic = 0.0
    codec = 0.0
    transfer = 0.0
    exposed = 0.0
    traffic = []
    residual_bytes = 0
    offloaded_residual_bytes = 0
    temporary_bytes = 0
    server_bytes = 0
    for profile in rounds:
        round_transfer = 0.0
        round_codec = 0.0
        round_bytes = 0
        latencies = []
        for shapes, dtype in profile.buckets:
            bucket = _flat_tensor_cost(options, shapes, dtype, profile.bucket_numel, placement, compute_model)
            round_transfer += bucket.scale_comm_time + bucket.comm_time
            round_codec += (bucket.scale_time or 0.0) + bucket.encode_time + bucket.decode_time
            round_bytes += bucket.buffer_bytes + bucket.scratch_bytes
            residual_bytes += bucket.residual_bytes
            offloaded_residual_bytes += bucket.offloaded_bytes
            server_bytes = max(server_bytes, bucket.server_bytes)
            traffic.append(bucket.sent)
            latencies.append(bucket.latency)
        round_transfer += exchange_latency(placement, latencies)
        round_exposed = max(0.0, round_transfer - delay * step)
        round_arithmetic = estimate_time(profile.op_costs) + host_op_time(profile.host_ops, placement)
        # In a launch-bound step, the host may need longer to launch these kernels than the device to run them.
        launches = sum(op_cost.num_kernels for op_cost in profile.op_costs) * compute.host_per_kernel
        busy = round_arithmetic + round_codec + round_exposed
        arithmetic += round_arithmetic + max(0.0, compute.update_after(busy, launches) - compute.update)
        codec += round_codec
        transfer += round_transfer
        exposed += round_exposed
        temporary_bytes = max(temporary_bytes, round_bytes, profile.scratch_bytes)
    if options.is_lossless:  # only the weighting, which is no compression
        arithmetic += codec
        codec = 0.0

    state_bytes = sum(profile.state_bytes for profile in rounds)
    offloaded_bytes = sum(profile.offloaded_bytes for profile in rounds)
    if _server_holds_model(options, placement):
        state_bytes -= sum(profile.optimizer_bytes for profile in rounds)
        server_bytes += sum(profile.theta_bytes + profile.optimizer_bytes for profile in rounds)
    if warmup and offloaded_bytes:
        offloaded_bytes += workload.gradient_bytes
    elif warmup and rounds:
        state_bytes += workload.gradient_bytes
    memory = cost_terms.worker_memory(
        workload,
        compute.max_local_batch_size,
        gradients="kept" if accumulates else "fresh",
        backward_temporaries=temporary_bytes if delay else 0,
        post_backward_temporaries=temporary_bytes,
        averaging=state_bytes,
        residual=residual_bytes,
    )
    sent = cost_terms.sum_traffic(traffic, placement.num_ranks)
    step_cost = Cost(
        compute=step + arithmetic / period,
        codec=codec / period,
        exposed_communication=exposed / period,
        wait=len(rounds) * commit_seconds(placement) / period,
        hidden_communication=(transfer - exposed) / period,
        sent=tuple(rank_traffic.amortized(period) for rank_traffic in sent),
        memory=memory,
        notes=(f"after step {warmup}",) if warmup else (),
    )
    step_cost = with_offloaded_memory(
        step_cost, placement, averaging=offloaded_bytes, residual=offloaded_residual_bytes
    )
    return with_server_memory(step_cost, placement, server_bytes)


class LocalSGDCostModel(CostModel):
    """The cost of a step of `local_sgd`."""

    strategy: LocalSGD
    includes_accumulation = True

    @property
    def is_analytical(self) -> bool:
        return self.strategy.local_epochs is None and self.strategy.period_seconds is None and super().is_analytical

    def trained_workload(self, workload: Workload) -> Workload:
        """Return `workload` with the inner optimizer and the activation checkpointing of these options."""
        if self.strategy.inner_optimizer == "muon":
            workload = workload_with_muon(workload)
        return checkpointed_workload(workload, self.strategy.activation_checkpoint)

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        workload = self.trained_workload(workload)
        compute = local_step_times(workload, placement, batch, compute_model, strategy.num_microbatches)
        rounds: tuple[RoundProfile, ...] = ()
        if placement.num_workers > 1 or not strategy.is_plain_on_one_worker:
            rounds = profile_rounds(workload, strategy.create_fragments, strategy.local_weight, cache_key=strategy)
        return mean_step_cost(
            workload,
            placement,
            compute,
            compute_model,
            rounds,
            strategy.exchange_options,
            period=strategy.period,
            delay=strategy.delay_steps,
            warmup=strategy.warmup,
            accumulates=strategy.num_microbatches > 1,
        )
