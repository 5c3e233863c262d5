"""Predicted peak memory of each rank, and whether it fits on the device and host."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, overload

from geartrain.core.services import SWITCH_NODE_INDEX
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.host_work import host_resources_per_rank
from geartrain.simulator.memory import FRAGMENTATION_FRACTION, gpu_memory_overhead
from geartrain.simulator.step_cost import Cost
from geartrain.simulator.workload.low_precision import BITSANDBYTES_QUANTIZERS
from geartrain.simulator.workload.spec import Workload

MemoryVerdict = Literal["fits", "tight", "does not fit"]

# These three are fitted: with them, none of the published runs that ran out of memory is said to fit.
_TENSOR_ERROR = 0.04
_ACTIVATION_ERROR = 0.15
_UNFUSED_ATTENTION_ERROR = 0.5


@dataclass(frozen=True, kw_only=True)
class MemoryUncertainty:
    """How much more memory a run may need than predicted, besides an error of 4 % on all tensors.

    Attributes:
        activations: More bytes per byte of activations.
        parameters: More bytes per byte of parameters.
        reason: The main cause, as the end of a sentence such as "it may run out ...".
    """

    activations: float = _ACTIVATION_ERROR
    parameters: float = 0.0
    reason: str = "if memory fragments badly"


@dataclass(frozen=True)
class MemoryUsage:
    """The bytes that a rank needs and the bytes that it has, on its device or else on the host."""

    required: int
    capacity: int
    on_host: bool = False

    @property
    def location(self) -> str:
        """The kind of memory, as it is named in a sentence about the rank."""
        return "its share of the host" if self.on_host else "its device"


@dataclass(frozen=True, kw_only=True, slots=True)
class RankMemory:
    """Peak memory of one rank, in bytes.

    Attributes:
        rank, role: The rank and its role.
        kinds: Device memory by category.
        total: Sum of `kinds`, comparable to `torch.cuda.max_memory_allocated()`.
        overhead: What a GPU needs besides tensors: "allocator" (fragmentation), "CUDA context" and "NCCL buffers".
        cached: Freed memory that the allocator keeps as long as there is room.
        limit: Device capacity; None for a service on the switch, which has no device.
        host: Host memory by category.
        host_limit: This rank's share of host memory; None if unknown.
        uncertainty: What separates `required_high` from `required`.
    """

    rank: int
    role: str
    kinds: Mapping[str, int]
    total: int
    limit: int | None
    overhead: Mapping[str, int] = field(default_factory=dict)
    cached: int = 0
    host: Mapping[str, int] = field(default_factory=dict)
    host_limit: int | None = None
    uncertainty: MemoryUncertainty = MemoryUncertainty()

    @property
    def required(self) -> int:
        """The minimum device memory, in bytes, that the rank needs: its tensors plus `overhead`."""
        return self.total + sum(self.overhead.values())

    @property
    def required_high(self) -> int:
        """The upper end of the device memory, in bytes, that the rank may need. `required` is the lower end."""
        margin = _TENSOR_ERROR * self.total
        margin += self.uncertainty.activations * self.kinds.get("activations", 0)
        margin += self.uncertainty.parameters * self.kinds.get("parameters", 0)
        return self.required + round(margin)

    @property
    def reserved(self) -> int:
        """The memory that the caching allocator holds, comparable to `torch.cuda.max_memory_reserved()`."""
        room = max(0, (self.limit or 0) - self.required)
        return self.total + self.overhead.get("allocator", 0) + min(self.cached, room)

    @property
    def fits(self) -> bool:
        """Whether the rank fits in both device and host memory, even if only tightly."""
        return self.shortage is None

    @property
    def verdict(self) -> MemoryVerdict:
        """Whether the rank "fits" with `required_high`, is "tight" because only `required` does, or neither."""
        if not self.fits:
            return "does not fit"
        if self.limit and self.required_high > self.limit:
            return "tight"
        return "fits"

    @property
    def unchecked_host_bytes(self) -> int:
        """The host memory that the rank needs and that `verdict` does not cover, because its capacity is unknown."""
        return sum(self.host.values()) if self.host_limit is None else 0

    @property
    def shortage(self) -> MemoryUsage | None:
        """The memory that the rank runs out of, or None if it fits."""
        on_host = sum(self.host.values())
        if self.host_limit is not None and on_host > self.host_limit:
            return MemoryUsage(on_host, self.host_limit, on_host=True)
        if self.limit is not None and self.required > self.limit:
            return MemoryUsage(self.required, self.limit)
        return None

    @property
    def limiting_usage(self) -> MemoryUsage:
        """The memory that the rank runs out of, or else that of its device."""
        return self.shortage or MemoryUsage(self.required, self.limit or 0)


def memory_uncertainty(workload: Workload) -> MemoryUncertainty:
    """Return how far the memory of training `workload` may exceed its prediction."""
    lora = workload.recipe.lora
    if lora and lora.quantizer in BITSANDBYTES_QUANTIZERS and lora.prepare_for_kbit is None:
        # Many scripts and trainers call it unasked. It doubles the unquantized weights, and at most the activations.
        unquantized = sum(p.numel * p.element_size for p in workload.frozen_parameters if p.element_size > 1)
        return MemoryUncertainty(
            activations=1.0 + _ACTIVATION_ERROR,
            parameters=unquantized / (workload.frozen_bytes + workload.gradient_bytes),
            reason="if your own script calls prepare_model_for_kbit_training",
        )
    if workload.recipe.attention == "explicit":
        reason = "if unfused attention keeps more copies of its scores"
        return MemoryUncertainty(activations=_UNFUSED_ATTENTION_ERROR, reason=reason)
    return MemoryUncertainty()


@dataclass(frozen=True)
class MemoryByRank(Sequence[RankMemory]):
    """The peak memory of each rank. Ranks that are alike are stored once, since there may be many thousands.

    Attributes:
        distinct: The memory of the first of each set of alike ranks.
        indices: For each rank, its position in `distinct`.
    """

    distinct: tuple[RankMemory, ...]
    indices: tuple[int, ...]

    def __len__(self) -> int:
        return len(self.indices)

    @overload
    def __getitem__(self, index: int) -> RankMemory: ...

    @overload
    def __getitem__(self, index: slice) -> tuple[RankMemory, ...]: ...

    def __getitem__(self, index: int | slice) -> RankMemory | tuple[RankMemory, ...]:
        ranks = range(len(self))
        if isinstance(index, slice):
            return tuple(self[rank] for rank in ranks[index])
        return replace(self.distinct[self.indices[index]], rank=ranks[index])


def rank_memory(cost: Cost, placement: Placement, workload: Workload | None = None) -> MemoryByRank:
    """Return the predicted peak memory of each worker, and of each server rank that `cost` has an estimate for.

    Most analytical models give the highest peak of any worker, which is an upper bound for the others. Without the
    `workload`, the range is that of a usual one.
    """
    uncertainty = memory_uncertainty(workload) if workload else MemoryUncertainty()
    first_ranks, indices = placement.workers_on_alike_nodes
    if cost.memory_offsets:
        first_ranks = tuple(range(placement.num_workers))
        indices = first_ranks
    memory = []
    for rank in first_ranks:
        memory.append(_build_rank_memory(rank, cost.worker_memory(rank), cost, placement, uncertainty))
    for rank, kinds in enumerate(cost.services, start=placement.num_workers):
        indices += (len(memory),)
        memory.append(_build_rank_memory(rank, kinds, cost, placement, uncertainty))
    return MemoryByRank(tuple(memory), indices)


def most_memory_constrained_rank(memory: Iterable[RankMemory]) -> RankMemory:
    """Return the rank that may use the largest fraction of its device memory."""
    ranks = memory.distinct if isinstance(memory, MemoryByRank) else memory
    return max(ranks, key=lambda usage: usage.required_high / usage.limit if usage.limit else 0.0)


def _with_retained_inputs(uncertainty: MemoryUncertainty, fraction: float) -> MemoryUncertainty:
    """Widen the range by a `fraction` of the activations, unless it already has that much room for another cause."""
    if _ACTIVATION_ERROR + fraction <= uncertainty.activations:
        return uncertainty
    reason = "if the script uses FSDP 1 with use_reentrant=True"
    return replace(uncertainty, activations=_ACTIVATION_ERROR + fraction, reason=reason)


def _build_rank_memory(
    rank: int, kinds: Mapping[str, int], cost: Cost, placement: Placement, uncertainty: MemoryUncertainty
) -> RankMemory:
    limit = None
    overhead = {}
    if placement.node(rank) != SWITCH_NODE_INDEX:  # a service on the switch has no device
        device = placement.device(rank)
        limit = device.memory
        num_groups = cost.num_process_groups if placement.num_workers > 1 else 0
        overhead = gpu_memory_overhead(device, kinds.get("activations", 0), num_groups)

    cached = 0
    host: Mapping[str, int] = {}
    host_limit = None
    if rank < placement.num_workers:
        if overhead:  # only GPUs have overhead, and only they have a caching allocator
            cached = cost.cached_memory
        if cost.retained_inputs and kinds.get("activations"):  # the peak may come after backward
            uncertainty = _with_retained_inputs(uncertainty, cost.retained_inputs / kinds["activations"])
        if overhead and cost.expandable_segments:
            cached += overhead.pop("allocator", 0)
            uncertainty = replace(uncertainty, activations=uncertainty.activations + FRAGMENTATION_FRACTION)
        host = cost.host
        if host:
            host_limit = host_resources_per_rank(placement, rank).memory
    return RankMemory(
        rank=rank,
        role=placement.role(rank),
        kinds=kinds,
        total=sum(kinds.values()),
        limit=limit,
        overhead=overhead,
        cached=cached,
        host=host,
        host_limit=host_limit,
        uncertainty=uncertainty,
    )
