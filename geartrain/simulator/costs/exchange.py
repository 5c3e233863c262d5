"""The cost of any combination of codec, exchange and aggregator, from running it on meta tensors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from geartrain.comm.codecs.base import BucketSpec, CodecState
from geartrain.comm.codecs.error_feedback import ErrorFeedback
from geartrain.comm.exchange.all_to_all import AllToAll
from geartrain.comm.exchange.base import Reduction
from geartrain.comm.exchange.parts import ExchangeParts, SelectsParts
from geartrain.comm.exchange.server import RoundTrip
from geartrain.comm.exchange.transfers import Transfer
from geartrain.comm.gradients.momentum import apply_momentum, undo_momentum, zero_momentum
from geartrain.common.cache import LRUCache
from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import OpCost
from geartrain.core.model.analysis.allocations import AllocationTracker
from geartrain.simulator.capture.op_cost import record_op_costs
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel, ComputeTimeFn
from geartrain.simulator.costs.bucket import BucketCost, PushCost, Shapes, has_dedicated_server, make_time_estimator
from geartrain.simulator.costs.transfers import (
    TransferCost,
    elastic_collective,
    server_profile,
    serving_rank,
    transfer_cost,
)
from geartrain.simulator.step_cost import Traffic, sum_traffic_by_rank
from geartrain.strategies.servers.push_codec import PushDecoder, PushEncoder

DTYPES = {"fp64": torch.float64, "fp32": torch.float32, "fp16": torch.float16, "bf16": torch.bfloat16}
"""The dtypes of buckets, by their names in a `Workload`."""


def meta_spec(shapes: Shapes, dtype: str) -> BucketSpec:
    """Return the description of a bucket on the meta device. `dtype` is a name such as "fp32"."""
    return BucketSpec(shapes, DTYPES[dtype], torch.device("meta"))


def reduction_cost(
    options: SelectsParts,
    shapes: Shapes,
    dtype: str,
    placement: Placement,
    estimate_time: ComputeTimeFn,
    *,
    is_weighted: bool = False,
    momentum_correction: bool = False,
    compute_model: ComputeModel = DEFAULT_COMPUTE,
    server_holds_model: bool = False,
) -> BucketCost:
    """Estimate the cost of one bucket in a `Reducer` among all workers. Byte and message counts are exact.

    Args:
        shapes: Shapes of the bucket's tensors.
        dtype: Their dtype, such as "fp32".
        estimate_time: Returns the seconds of a sequence of operators on the slowest worker.
        is_weighted: Whether the values have already been multiplied by the worker's weight.
        momentum_correction: Whether the reducer has a `momentum`.
        compute_model: Times the server, if the exchange has one.
        server_holds_model: Whether even a single worker needs the server.
    """
    workers = placement.num_workers
    parts = options.exchange_parts
    parts.check_num_workers(workers)
    spec = meta_spec(shapes, dtype)
    is_unpadded = spec.padded_numel(parts.codec.tensor_multiple) == spec.numel
    if isinstance(parts.exchange, AllToAll) and is_unpadded:  # It ignores the shapes, so more buckets share a profile.
        spec = meta_spec(((spec.numel,),), dtype)
    if (workers == 1 and not server_holds_model) or not spec.numel:
        return BucketCost(encode_time=0.0, comm_time=0.0, decode_time=0.0, sent=(Traffic(),) * placement.num_ranks)
    arguments = (spec, workers, is_weighted, momentum_correction)
    key = (_part_key(parts.codec), _part_key(parts.aggregator), parts.exchange, parts.error_feedback, *arguments)
    try:
        profile = _profiles.get_or_compute(key, lambda: _Profile(parts, *arguments))
    except (RuntimeError, NotImplementedError) as error:
        raise StrategyError(
            f"{options} cannot be predicted, because a part does not run on meta tensors: {error}\n"
            "  a codec or aggregator must not read values, as item() and nonzero() do"
        ) from error

    *compute_times, decode_time = [work.seconds(estimate_time) for work in profile.compute]
    if parts.exchange.uses_server:
        estimate_time = make_time_estimator(placement, compute_model, [serving_rank(placement)])
    costs = [_phase_cost(transfers, placement, estimate_time) for transfers in profile.transfers]
    comm_times = [seconds for seconds, _ in costs]
    if parts.exchange.uses_server and not has_dedicated_server(placement):
        # The server computes on a worker's device, so that worker's own compute cannot hide it.
        for phase, transfers in enumerate(profile.transfers):
            for transfer in transfers:
                assert isinstance(transfer, RoundTrip), "a server's exchange has no other transfers"
                server_time = estimate_time(server_profile(transfer).op_costs)
                comm_times[phase] -= server_time
                decode_time += server_time
    reduce_time = 0.0
    if parts.exchange.blocks and not parts.exchange.uses_server:
        for transfers, seconds in zip(profile.transfers, comm_times, strict=True):
            seconds_without_kernels, _ = _phase_cost(transfers, placement, lambda op_costs: 0.0)
            reduce_time += seconds - seconds_without_kernels
    has_two_phases = len(costs) == 2
    return BucketCost(
        scale_time=compute_times[0] if has_two_phases else None,
        scale_comm_time=comm_times[0] if has_two_phases else 0.0,
        encode_time=compute_times[-1],
        comm_time=comm_times[-1],
        decode_time=decode_time,
        latency=sum(_shared_latency(transfers, placement) for transfers in profile.transfers),
        reduce_time=reduce_time,
        sent=sum_traffic_by_rank([traffic for _, traffic in costs]),
        residual_bytes=profile.state_bytes,
        codec_state_bytes=profile.codec_state_bytes,
        buffer_bytes=profile.buffer_bytes,
        scratch_bytes=profile.scratch_bytes,
        server_bytes=profile.server_bytes,
    )


def _part_key(part: object) -> tuple[Any, str]:
    return type(part), repr(getattr(part, "__dict__", None))  # A user's part need not be hashable.


def _phase_cost(transfers: Sequence[Transfer], placement: Placement, estimate_time: ComputeTimeFn) -> TransferCost:
    costs = [transfer_cost(transfer, placement, estimate_time) for transfer in transfers]
    return sum(seconds for seconds, _ in costs), sum_traffic_by_rank([traffic for _, traffic in costs])


def _shared_latency(transfers: Sequence[Transfer], placement: Placement) -> float:
    collectives = [elastic_collective(transfer, placement) for transfer in transfers]
    return max((collective.latency for collective in collectives if collective is not None), default=0.0)


@dataclass
class _Compute:
    """The operators between two transfers, as sequences that each run a number of times."""

    repeated: list[tuple[int, tuple[OpCost, ...]]] = field(default_factory=list)

    def seconds(self, estimate_time: ComputeTimeFn) -> float:
        return sum(count * estimate_time(op_costs) for count, op_costs in self.repeated)


@dataclass(eq=False, kw_only=True)
class _RecordedReduction(Reduction):
    compute: _Compute = field(default_factory=_Compute)

    def for_each(self, ranks: Sequence[int], function: Callable[[int], None]) -> None:
        # The enclosing recording sees this one call too.
        self.compute.repeated.append((len(ranks) - 1, record_op_costs(lambda: function(ranks[0]))))


class _Profile:
    """The operators, transfers and memory of one reduction on the first worker.

    Attributes:
        transfers: Those of each phase.
        compute: The operators before each phase, and after the last.
        state_bytes, codec_state_bytes: Memory kept between rounds, and the part of it that is no residual.
        buffer_bytes: Memory held until the bucket is decoded.
        scratch_bytes: Peak memory beyond that.
        server_bytes: Peak memory of the server, if there is one.
    """

    def __init__(
        self, parts: ExchangeParts, spec: BucketSpec, workers: int, is_weighted: bool, momentum_correction: bool
    ) -> None:
        state = CodecState(torch.Generator(), torch.Generator())
        parts.codec.init_state(spec, state)
        self.codec_state_bytes = sum(tensor.nbytes for tensor in state.tensors.values())
        self.state_bytes = self.codec_state_bytes
        feedback = None
        if parts.error_feedback:
            feedback = ErrorFeedback(spec, 0.5 if momentum_correction else None)  # The factor does not affect the cost.
            self.state_bytes += sum(tensor.nbytes for tensor in feedback.tensors.values())
        self._reduction = _RecordedReduction(
            flat=torch.empty(spec.numel, dtype=spec.dtype, device=spec.device),
            spec=spec,
            codec=parts.codec,
            state=state,
            feedback=feedback,
            aggregator=parts.aggregator,
            weight=1 / workers,
            applied_weight=1 / workers if is_weighted else 1.0,
            rank=0,
            num_members=workers,
        )
        self._phases = self._reduction.run(parts.exchange)
        self._finish: Callable[[], None] | None = None
        self.transfers: list[list[Transfer]] = []
        self.compute: list[_Compute] = []

        memory = AllocationTracker()
        with memory:
            while self._finish is None:
                self._record(self._advance)
            self.buffer_bytes: int = memory.live_bytes
            self.compute.pop()  # An exchange only returns after its last transfer.
            self._record(self._finish)
        self.scratch_bytes: int = memory.peak_bytes - self.buffer_bytes
        trips = [transfer for phase in self.transfers for transfer in phase if isinstance(transfer, RoundTrip)]
        self.server_bytes: int = max((server_profile(trip).peak_bytes for trip in trips), default=0)

    def _advance(self) -> None:
        try:
            self.transfers.append(next(self._phases))
        except StopIteration as end:
            self._finish = end.value

    def _record(self, function: Callable[[], None]) -> None:
        compute = _Compute()
        self._reduction.compute = compute
        compute.repeated.append((1, record_op_costs(function)))
        self.compute.append(compute)


_profiles: LRUCache[_Profile] = LRUCache(512)


def add_momentum_cost(cost: BucketCost, spec: BucketSpec, estimate_time: ComputeTimeFn) -> BucketCost:
    """Return `cost` with the time and memory that `CompressedMomentum` adds to a bucket on the meta device."""
    flat = torch.empty(spec.numel, dtype=spec.dtype, device=spec.device)
    state = zero_momentum(spec)
    apply_time = estimate_time(record_op_costs(lambda: apply_momentum(flat, state, 0.0)))
    undo_time = estimate_time(record_op_costs(lambda: undo_momentum(flat, state, 0.0)))
    momentum_bytes = 2 * state.nbytes
    cost = replace(
        cost,
        decode_time=cost.decode_time + undo_time,
        residual_bytes=cost.residual_bytes + momentum_bytes,
        momentum_bytes=momentum_bytes,
    )
    if cost.scale_time is None:
        return replace(cost, encode_time=cost.encode_time + apply_time)
    return replace(cost, scale_time=cost.scale_time + apply_time)


def push_cost(parts: ExchangeParts, dtype: str, numel: int) -> PushCost:
    """Return the cost of one worker's push of `numel` elements of a dtype such as "fp32"."""
    spec = meta_spec(((numel,),), dtype)
    gradient = torch.empty(numel, dtype=spec.dtype, device=spec.device)
    encoder = PushEncoder(parts, spec, torch.Generator())
    decoder = PushDecoder(parts, spec, 1)
    return PushCost(
        nbytes=len(decoder.messages[0]),
        encoding=record_op_costs(lambda: encoder.encode(gradient)),
        decoding=record_op_costs(lambda: decoder.decode([gradient])),
        residual_bytes=0 if encoder.feedback is None else encoder.feedback.residual.nbytes,
    )
