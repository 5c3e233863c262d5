"""`ParallelLayout` describes how a model is distributed over a device mesh, for training and for prediction."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Literal, get_args

import numpy as np

from geartrain.common.errors import StrategyError
from geartrain.common.module_patterns import matches_module
from geartrain.core.options.choices import ActivationCheckpoint, FloatDtype, PipelineScheduleName
from geartrain.core.splits import even_split_size

MeshAxes = tuple[str, ...]
"""Names of mesh axes."""

ActivationExchange = Literal["gather", "broadcast", "interleave"]
CollectiveKind = Literal["all_reduce", "all_gather", "reduce_scatter", "all_to_all", "broadcast", "reduce"]

REPLICATE_AXES = ("dp_replicate",)
"""The mesh axes across which a `replicate=` strategy synchronizes."""

_AXIS_FIELDS = ("param_shard", "grad_shard", "optim_shard", "tensor", "context", "expert")


@dataclass(frozen=True, kw_only=True)
class BlockPlan:
    """The sharding of one model block on the device mesh. All axes but "pp", `tensor` and `context` split the batch.

    Attributes:
        param_shard, grad_shard, optim_shard: Axes over which parameters, gradients and optimizer state are sharded.
            `optim_shard` must include the other two. On the remaining axes, that state is replicated.
        tensor: Axes of tensor parallelism.
        context: Axes that split the sequence, exchanging keys and values in attention.
        expert: Batch axes over which experts and embedding tables are sharded, with all-to-all dispatch.
        sequence_parallel: Whether `tensor` also splits the sequence between tensor-parallel regions.
        vocab_parallel: Whether `tensor` also shards the token embedding, the LM head and the loss.
        reshard_after_forward: Whether to free gathered parameters after forward and gather them again in backward.
        activation_checkpoint: "full" saves only the block's input; "selective" also saves the outputs of matmuls.
        cpu_offload: Whether the parameter, gradient and optimizer shards live in host memory.
        activation_offload: Whether the input that a "full" checkpoint saves waits in host memory.
        weight_slices: If above 1, each linear layer all-gathers its own weight in this many slices, one at a time.
    """

    param_shard: MeshAxes = ()
    grad_shard: MeshAxes = ()
    optim_shard: MeshAxes = ()
    tensor: MeshAxes = ()
    context: MeshAxes = ()
    expert: MeshAxes = ()
    sequence_parallel: bool = False
    vocab_parallel: bool = False
    reshard_after_forward: bool = True
    activation_checkpoint: ActivationCheckpoint = "none"
    cpu_offload: bool = False
    activation_offload: bool = False
    weight_slices: int = 1

    def unsharded(self) -> BlockPlan:
        """Return this sharding plan with replicated parameters, gradients and optimizer state."""
        return replace(self, param_shard=(), grad_shard=(), optim_shard=(), weight_slices=1)


@dataclass(frozen=True, kw_only=True)
class MixedPrecision:
    """Dtypes of parameter and gradient communication, as in PyTorch's `MixedPrecisionPolicy`.

    Attributes:
        param_dtype: Dtype in which parameters are gathered. None means the model's compute dtype.
        reduce_dtype: Dtype in which gradients are reduced. None means the dtype in which parameters are stored.
    """

    param_dtype: FloatDtype | None = None
    reduce_dtype: FloatDtype | None = None


@dataclass(frozen=True, kw_only=True)
class CommOverlap:
    """Options for overlapping data-parallel communication with compute.

    Attributes:
        prefetch: Number of blocks whose parameters are all-gathered ahead.
        two_level_chunks: If positive, collectives of parameters and gradients over several axes run separately along
            the outermost axis and the others. With several chunks, the two levels overlap.
        two_level_min_size: Bytes below which a collective stays flat.
    """

    prefetch: int = 1
    two_level_chunks: int = 0
    two_level_min_size: int = 2 * 2**20


@dataclass(frozen=True, kw_only=True)
class ShardedHead:
    """The final linear layers of a data-parallel model, sharded over all ranks by output features.

    Their forward and backward passes run in rounds, each on samples that all ranks have received.

    Attributes:
        layers: Names of the linear layers, in execution order.
        exchange: The samples of a round. "gather": all, in one round. "broadcast": those of one rank. "interleave": an
            equal part of every rank's.
        update_every_round: Whether the optimizer updates these layers after every round instead of once per step.
        global_batch: For predictions, the samples of all ranks together. None assumes equal local batches.
    """

    layers: tuple[str, ...]
    exchange: ActivationExchange = "interleave"
    update_every_round: bool = False
    global_batch: int | None = None

    def owns_parameter(self, name: str) -> bool:
        """Return whether the parameter with this qualified name belongs to one of the sharded linear layers."""
        return name.rpartition(".")[0] in self.layers

    def rank_batch_sizes_by_round(self, local_batches: Sequence[int]) -> list[list[int]]:
        """Return the samples that each rank contributes to each sub-batch of the sharded classifier head."""
        num_ranks = len(local_batches)
        rounds = []
        if self.exchange == "broadcast":
            for sender, size in enumerate(local_batches):
                sizes = [0] * num_ranks
                sizes[sender] = size
                rounds.append(sizes)
            return rounds
        num_rounds = 1 if self.exchange == "gather" else min(num_ranks, max(local_batches))
        for index in range(num_rounds):
            rounds.append([even_split_size(size, num_rounds, index) for size in local_batches])
        return rounds


@dataclass(frozen=True, kw_only=True)
class ParallelLayout:
    """A device mesh and the way that each block of a model uses it.

    Axis names are arbitrary, except that "pp" indexes pipeline stages. Plans are normalized on construction: their axes
    are put in mesh order and axes of size 1 are dropped, so `if plan.tensor:` tests for tensor parallelism.

    Attributes:
        mesh: `(name, size)` of each axis, outermost first. Ranks along the last axis are adjacent.
        default: Plan of the blocks that no override matches.
        overrides: `(pattern, plan)` pairs. The first pattern that matches a module or its ancestor applies; see
            `matches_module`. A module inside a block may differ from the block only in being unsharded.
        split_points: First module of each model chunk but the first. Chunk c runs on stage `c % pp`.
        schedule: Pipeline schedule.
        num_microbatches: Micro-batches per step; gradient accumulation steps if there is one stage.
        pipeline_rounds: Runs of the pipeline schedule per step, each on an equal share of the micro-batches.
        precision: Communication dtypes.
        overlap: Prefetching.
        nvme_path: Folder that holds the offloaded optimizer state in place of host memory.
        delayed_update: Whether the offloaded optimizer step overlaps with the next step.
        rank_order: Rank at each mesh position, in row-major order. None is the identity.
        head: Final linear layers that are sharded over all ranks. The other blocks must be plainly data-parallel.

    Raises:
        StrategyError: If the layout is inconsistent. The message names the constraint.

    Example:
        >>> layout = ParallelLayout(mesh=(("dp", 2), ("tp", 2)), default=BlockPlan(tensor=("tp",)))
        >>> layout.groups(("dp",)), layout.data_shard(3)
        (((0, 2), (1, 3)), (1, 2))
    """

    mesh: tuple[tuple[str, int], ...]
    default: BlockPlan = BlockPlan()
    overrides: tuple[tuple[str, BlockPlan], ...] = ()
    split_points: tuple[str, ...] = ()
    schedule: PipelineScheduleName = "1f1b"
    num_microbatches: int = 1
    pipeline_rounds: int = 1
    precision: MixedPrecision = MixedPrecision()
    overlap: CommOverlap = CommOverlap()
    nvme_path: str | None = None
    delayed_update: bool = False
    rank_order: tuple[int, ...] | None = None
    head: ShardedHead | None = None

    def __post_init__(self) -> None:
        self._check_mesh()
        if self.rank_order == tuple(range(self.world_size)):  # any other order takes a slower path in predictions
            object.__setattr__(self, "rank_order", None)
        object.__setattr__(self, "default", self._normalize_block_plan(self.default, "the default plan"))
        overrides = []
        for pattern, plan in self.overrides:
            overrides.append((pattern, self._normalize_block_plan(plan, f"the plan of {pattern!r}")))
        object.__setattr__(self, "overrides", tuple(overrides))
        self._check_schedule()
        if self.head and (set(self.plans) != {BlockPlan()} or self.pp > 1 or self.num_microbatches > 1):
            raise StrategyError("a sharded head needs a plain data-parallel layout with one micro-batch")

    @property
    def can_gather_for_update(self) -> bool:
        """Whether the optimizer is sharded, and only in ways that let it gather whole matrices, as Muon must."""
        if self.delayed_update or any(plan.tensor or plan.expert or plan.cpu_offload for plan in self.plans):
            return False
        return any(plan.optim_shard for plan in self.plans)

    @property
    def microbatches_per_round(self) -> int:
        """The number of micro-batches in one run of the pipeline schedule."""
        return self.num_microbatches // self.pipeline_rounds

    @cached_property
    def axes(self) -> MeshAxes:
        """The axes with more than one rank, outermost first."""
        return tuple(name for name, size in self.mesh if size > 1)

    @cached_property
    def world_size(self) -> int:
        """The number of ranks."""
        return math.prod(size for _, size in self.mesh)

    @cached_property
    def pp(self) -> int:
        """The number of pipeline stages."""
        return self.size(("pp",))

    @property
    def num_chunks(self) -> int:
        """The number of model chunks, a multiple of `pp`."""
        if not self.split_points:  # they have not been chosen yet
            return self.pp
        return len(self.split_points) + 1

    @property
    def plans(self) -> tuple[BlockPlan, ...]:
        """All sharding plans of the layout: the default, followed by the per-module overrides."""
        return (self.default, *(plan for _, plan in self.overrides))

    @property
    def is_unsharded(self) -> bool:
        """Whether every rank keeps the whole model and its training state on its device, and runs all of it."""
        if self.pp > 1 or self.head:
            return False
        for plan in self.plans:
            if plan.optim_shard or plan.tensor or plan.context or plan.expert or plan.cpu_offload:
                return False
        return True

    def size(self, axes: Collection[str]) -> int:
        """Return the number of ranks in a group along `axes`. Axes that the mesh lacks have size 1."""
        return math.prod([size for name, size in self.mesh if name in axes])

    def plan_for(self, name: str) -> BlockPlan:
        """Return the sharding plan of the module or parameter with this qualified name."""
        for pattern, plan in self.overrides:
            if matches_module(pattern, name):
                return plan
        return self.default

    def submodule_with_sharding_override(self, name: str, block: str) -> str | None:
        """Return the outermost submodule of `block` that contains parameter `name` and is sharded differently."""
        if not (self.overrides and block) or self.plan_for(name) is self.plan_for(block):
            return None
        for end in range(len(block) + 1, len(name)):
            if name[end] == "." and self.plan_for(name[:end]) != self.plan_for(block):
                return name[:end]
        return None

    def check_overrides(self, blocks: Collection[str], parameters: Collection[str] = ()) -> None:
        """Raise `StrategyError` unless each sharding override covers a whole block or only replicates submodules.

        Args:
            blocks, parameters: Qualified names of the model's blocks and parameters.
        """
        if not self.overrides:
            return
        applied = [self.plan_for(name) for name in blocks]
        for name in parameters:
            block = _block_containing(name, blocks)
            module = self.submodule_with_sharding_override(name, block)
            if module is None:
                continue
            if self.plan_for(module) != self.plan_for(block).unsharded():
                raise StrategyError(f"{module} is inside the block {block}, so its override can only have shard=off")
            applied.append(self.plan_for(module))
        for pattern, plan in self.overrides:
            if not any(plan is other for other in applied):  # by identity, since two overrides can be equal
                raise StrategyError(f"the override {pattern!r} applies to no block.\n  blocks: {', '.join(blocks)}")

    def replica_axes(self, plan: BlockPlan | None = None) -> MeshAxes:
        """Return the mesh axes over which gradients are summed under `plan`: the data- and context-parallel axes."""
        return exclude_axes(self.axes, ("pp", *(plan or self.default).tensor))

    def data_axes(self, plan: BlockPlan | None = None) -> MeshAxes:
        """Return the data-parallel mesh axes of a sharding plan, or of the layout's default plan if `plan` is None."""
        return exclude_axes(self.replica_axes(plan), (plan or self.default).context)

    def data_shard(self, rank: int) -> tuple[int, int]:
        """Return `(shard_index, num_shards)`, the part of each global batch that `rank` loads."""
        axes = self.data_axes()
        return self.index(rank, axes), self.size(axes)

    def index(self, rank: int, axes: Collection[str]) -> int:
        """Return the index of global rank `rank` within its process group along the mesh axes `axes`."""
        position = rank if self.rank_order is None else self.rank_order.index(rank)
        index = 0
        stride = 1
        for name, size in reversed(self.mesh):
            position, coordinate = divmod(position, size)
            if name in axes:
                index += coordinate * stride
                stride *= size
        return index

    def rank_grid(self) -> np.typing.NDArray[np.int64]:
        """Return the ranks as an array with one dimension per mesh axis, as `DeviceMesh` takes them."""
        ranks = np.arange(self.world_size) if self.rank_order is None else np.array(self.rank_order)
        return ranks.astype(np.int64).reshape([size for _, size in self.mesh])

    def groups(self, axes: Collection[str], stage: int | None = None) -> tuple[tuple[int, ...], ...]:
        """Return the groups of ranks that differ only along `axes`, optionally only those of one pipeline stage."""
        return tuple(tuple(group) for group in self.group_array(axes, stage).tolist())

    def group_array(self, axes: Collection[str], stage: int | None = None) -> np.typing.NDArray[np.int64]:
        """Return the process groups along the mesh axes `axes` as an array of shape `(groups, ranks per group)`."""
        names = [name for name, _ in self.mesh]
        grid = self.rank_grid()
        if stage is not None and "pp" in names:
            grid = grid.take([stage], axis=names.index("pp"))
        across_groups = [dim for dim, name in enumerate(names) if name not in axes]
        within_group = [dim for dim, name in enumerate(names) if name in axes]
        return grid.transpose(across_groups + within_group).reshape(-1, self.size(axes))

    def group(self, rank: int, axes: Collection[str]) -> tuple[int, ...]:
        """Return the group along `axes` that contains `rank`, in mesh order."""
        return self.groups(axes)[self.index(rank, exclude_axes(self.axes, axes))]

    def _check_mesh(self) -> None:
        if len(dict(self.mesh)) != len(self.mesh) or any(size < 1 for _, size in self.mesh):
            raise StrategyError(f"mesh axes need distinct names and sizes of 1 or more, got {self.mesh}")
        if self.rank_order is not None and sorted(self.rank_order) != list(range(self.world_size)):
            raise StrategyError(
                f"rank_order must list each rank from 0 to {self.world_size - 1} once, got {self.rank_order}"
            )

    def _normalize_block_plan(self, plan: BlockPlan, label: str) -> BlockPlan:
        usable = exclude_axes(dict(self.mesh), ("pp",))
        mesh_order = self.axes
        changes: dict[str, Any] = {}
        for field in _AXIS_FIELDS:
            axes = getattr(plan, field)
            unknown = exclude_axes(axes, usable)
            if unknown:
                raise StrategyError(f"{label} has {field}={unknown[0]}; choose from the mesh axes {', '.join(usable)}")
            changes[field] = tuple([axis for axis in mesh_order if axis in axes])
        plan = replace(plan, **changes)
        _check_block_plan(plan, label)
        if not plan.optim_shard:
            plan = plan.unsharded()
        is_plain_fsdp = plan.param_shard == plan.grad_shard == plan.optim_shard and not plan.cpu_offload
        if plan.weight_slices > 1 and (not is_plain_fsdp or plan.tensor or plan.context or plan.expert or self.pp > 1):
            raise StrategyError(
                f"{label} has weight_slices={plan.weight_slices}, which needs all state sharded over the same axes, "
                "without tp, cp, ep, pp or cpu_offload.\n  give weight_slices=1"
            )
        if not plan.tensor:
            plan = replace(plan, sequence_parallel=False, vocab_parallel=False)
        return plan

    def _check_schedule(self) -> None:
        pp = self.pp
        count = self.num_microbatches
        if self.schedule not in get_args(PipelineScheduleName):
            raise StrategyError(f"schedule={self.schedule} is not one of {', '.join(get_args(PipelineScheduleName))}")
        if count < 1:
            raise StrategyError(f"num_microbatches must be 1 or more, got {count}")
        if self.pipeline_rounds > 1 and count % (pp * self.pipeline_rounds):
            raise StrategyError(
                f"pipeline_rounds={self.pipeline_rounds} needs a multiple of pp={pp} micro-batches in each round, but "
                f"there are {count} in all.\n  give a multiple of {pp * self.pipeline_rounds} as num_microbatches"
            )
        if self.num_chunks % pp or (self.num_chunks > pp and self.schedule != "interleaved"):
            raise StrategyError(
                f"{len(self.split_points)} split point(s) make {self.num_chunks} model chunks for pp={pp}.\n"
                f"  give {pp - 1} split point(s), or a multiple of {pp} chunks with schedule=interleaved"
            )
        if self.split_points and not schedule_accepts_microbatches(self.schedule, pp, self.microbatches_per_round):
            raise StrategyError(
                f"schedule={self.schedule} needs a multiple of pp={pp} micro-batches, got {count}.\n"
                f"  give num_microbatches={pp * -(-count // pp)}"
            )


def single_rank_layout(activation_checkpoint: ActivationCheckpoint) -> ParallelLayout:
    """Return the layout of a whole model on one rank."""
    return ParallelLayout(mesh=(("dp_replicate", 1),), default=BlockPlan(activation_checkpoint=activation_checkpoint))


def schedule_accepts_microbatches(schedule: str, stages: int, count: int) -> bool:
    """Return whether a pipeline schedule can run `count` micro-batches. A multiple of `stages` always works."""
    if schedule == "zero_bubble":  # PyTorch splits them into `count // stages` equal groups
        return count % max(1, count // stages) == 0
    return schedule != "interleaved" or count % stages == 0


def exclude_axes(axes: Iterable[str], removed: Collection[str]) -> MeshAxes:
    """Return the axes that are not in `removed`, in order."""
    return tuple([axis for axis in axes if axis not in removed])


def _block_containing(name: str, blocks: Iterable[str]) -> str:
    for block in blocks:
        if name.startswith(f"{block}."):
            return block
    return ""


def _check_block_plan(plan: BlockPlan, label: str) -> None:
    missing = exclude_axes((*plan.param_shard, *plan.grad_shard), plan.optim_shard)
    if missing:
        raise StrategyError(
            f"{label} shards parameters or gradients over {missing[0]}, but not the optimizer state; a rank can only "
            f"update what it holds.\n  add {missing[0]} to optim_shard"
        )
    exclusive = [("tensor", "optim_shard"), ("tensor", "context"), ("tensor", "expert"), ("context", "expert")]
    for first, second in exclusive:
        shared = [axis for axis in getattr(plan, first) if axis in getattr(plan, second)]
        if shared:
            raise StrategyError(f"{label} uses the axis {shared[0]} for both {first} and {second}; give each its own")


def check_parallel_degrees(
    degrees: Mapping[str, int], world_size: int, divides: Mapping[str, tuple[int, str]] | None = None
) -> None:
    """Check that parallel degrees multiply to `world_size` and divide the model's dimensions.

    Args:
        degrees: Size of each mesh axis, including those of size 1 that a suggestion may enlarge.
        divides: For some axes, a number that the degree must divide and what it counts: `{"tp": (8, "heads")}`.

    Raises:
        StrategyError: With the broken constraint and the nearest valid degrees.
    """
    divides = divides or {}
    product = math.prod(degrees.values())
    problems = []
    limits = {}
    for axis, (count, what) in divides.items():
        limits[axis] = count
        if count % degrees.get(axis, 1):
            problems.append(f"{axis}={degrees[axis]} does not divide the {count} {what}")
    if product != world_size:
        problems.append(f"{_format_degrees(degrees)} needs {product} worker(s), but there are {world_size}")
    if not problems:
        return
    nearest = _nearest_valid_degrees(degrees, world_size, limits)
    advice = "use another number of workers"
    if nearest:
        advice = f"nearest valid layouts: {' | '.join(nearest)}"
    raise StrategyError(f"{problems[0]}.\n  {advice}")


def _nearest_valid_degrees(degrees: Mapping[str, int], world_size: int, limits: Mapping[str, int]) -> list[str]:
    """Suggest up to three valid combinations of parallel degrees that are closest to the requested one."""
    divisors = [size for size in range(1, world_size + 1) if world_size % size == 0]

    def log_ratio(axis: str, size: int) -> float:
        return abs(math.log(size / degrees[axis]))

    def distance(mesh: Mapping[str, int]) -> float:
        total = 0.0
        for axis in degrees:
            if mesh[axis] != degrees[axis]:
                penalty = 2 if degrees[axis] == 1 else 1  # a new kind of parallelism is a larger change
                total += penalty + log_ratio(axis, mesh[axis])
        return total

    nearby_sizes = {}
    for axis in degrees:
        valid = [size for size in divisors if limits.get(axis, world_size) % size == 0]
        valid.sort(key=partial(log_ratio, axis))
        nearby_sizes[axis] = [1, *valid[:3]]

    # One axis at a time takes whatever the others leave of the workers.
    meshes = []
    for free_axis in degrees:
        choices = {**nearby_sizes, free_axis: [1]}
        for sizes in itertools.product(*choices.values()):
            rest, remainder = divmod(world_size, math.prod(sizes))
            if remainder == 0 and limits.get(free_axis, rest) % rest == 0:
                mesh = dict(zip(degrees, sizes, strict=True))
                mesh[free_axis] = rest
                meshes.append(mesh)
    suggestions = [_format_degrees(mesh) for mesh in sorted(meshes, key=distance)]
    return list(dict.fromkeys(suggestions))[:3]


def _format_degrees(degrees: Mapping[str, int]) -> str:
    return ",".join(f"{axis}={size}" for axis, size in degrees.items() if size > 1) or "a mesh of one rank"
