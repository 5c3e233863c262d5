"""`Parallel`, the strategy that combines every kind of parallelism on one device mesh."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from importlib import import_module
from typing import TYPE_CHECKING, Any

from geartrain.common.errors import StrategyError
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.core.job_shape import JobShape
from geartrain.core.layout import BlockPlan, CommOverlap, MixedPrecision, ParallelLayout, check_parallel_degrees
from geartrain.core.options.choices import PipelineScheduleName
from geartrain.core.options.fields import Count, Size
from geartrain.core.options.formatting import unnest_options
from geartrain.core.strategy import (
    OnResize,
    Paper,
    Requirements,
    Roles,
    Strategy,
    TrainingEffect,
    check_supports_sharded_replicas,
    is_sharding_invariant,
)
from geartrain.strategies.model_parallel.layout.options import (
    expand_mesh_sub_axes,
    factorize_mesh_axis,
    format_block_overrides,
    format_option_value,
    parse_block_overrides,
    parse_mesh_axes,
    parse_rank_order,
)
from geartrain.strategies.model_parallel.layout.pipeline_actions import choose_num_microbatches
from geartrain.strategies.options import (
    CheckpointOptions,
    OffloadOptions,
    PipelineOptions,
    PrecisionOptions,
    PrefetchOptions,
    ReshardOptions,
    TensorParallelOptions,
)

if TYPE_CHECKING:
    from geartrain.core.context import Context
    from geartrain.core.task.definition import Task
    from geartrain.core.worker import Service, Worker

_MICROBATCHES_PER_STAGE = 4
"""Default cap on the micro-batches per pipeline stage. It keeps the 1F1B bubble below a fifth of a step."""

_SEQUENCE_OPTIONS = ("param_shard", "grad_shard", "optim_shard", "split_points", "rank_order")


def limit_microbatches(count: int, samples: Sequence[int], task: Task | None) -> int:
    """Return `count`, or fewer if the task's batch norm would get a single one of a rank's `samples`."""
    pairs = max(1, min(samples) // 2)
    if task is None or count <= pairs:
        return count
    from torch import nn

    from geartrain.core.task.model_cache import cached_meta_model

    needs_pairs = any(isinstance(module, nn.BatchNorm1d) for module in cached_meta_model(task).modules())
    return pairs if needs_pairs else count


@dataclass(frozen=True, kw_only=True)
class LayoutStrategy(TensorParallelOptions, CheckpointOptions, OffloadOptions, PrecisionOptions, Strategy):
    """Base class of `Parallel` and its presets, with the options that all of them accept."""

    attach_unsupported_reason = "it builds and splits the model itself; in your own loop, use PyTorch's `fully_shard`"
    splits_model = True

    def __post_init__(self) -> None:
        # A sequence is stored in its text form, so that equal layouts compare, hash and print alike.
        for field in fields(self):
            value = getattr(self, field.name)
            if field.name in _SEQUENCE_OPTIONS and isinstance(value, list | tuple | range):
                object.__setattr__(self, field.name, format_option_value(value))
        super().__post_init__()

    @property
    def effect(self) -> TrainingEffect:
        return "late" if self.delayed_update else "exact"

    @property
    def on_resize(self) -> OnResize:
        return "refused" if self.delayed_update else "parts"


@dataclass(frozen=True, kw_only=True)
class Parallel(PipelineOptions, ReshardOptions, PrefetchOptions, LayoutStrategy):
    """Combines data, sharded, tensor, pipeline, context and expert parallelism on one device mesh.

        mesh        pp x dp_replicate x dp_shard x cp x tp          adjacent ranks differ in the last axis
        forward     all-gather each block's parameters              over param_shard
        backward    reduce-scatter its gradients                    over grad_shard; all-reduce over the replicas
        w <- w - lr * g                                             on each rank's part of optim_shard

    Differs from the paper: it takes unchanged models, and compares each split with the unsplit model before training.

    Args:
        dp_replicate: number of replicas; 0: the workers divided by the other degrees.
        dp_shard: number of data-parallel ranks that share one copy of the training state; 0: all remaining ranks.
        tp: tensor-parallel degree.
        pp: number of pipeline stages.
        cp: context-parallel degree, which splits the sequence.
        ep: expert-parallel degree, a divisor of `dp_shard`. Without experts, it shards embedding tables.
        param_shard: mesh axes that shard the parameters, joined by +, or "off". A pipeline keeps parameters and
            gradients unsharded during a step.
        grad_shard: axes that shard the gradients.
        optim_shard: axes that shard the optimizer state and master weights. They must include the other two.
        weight_slices: above 1, each linear layer all-gathers its own weight in this many slices, to save memory.
        two_level_chunks: run collectives over several axes within groups and across them, overlapping this many
            chunks; 0: flat collectives.
        two_level_min_size: smaller collectives stay flat.
        num_microbatches: micro-batches per step; none: 1, or up to 4 per pipeline stage.
        pipeline_rounds: split the micro-batches over this many runs of the schedule, and accumulate gradients. Each
            run adds a bubble, but PyTorch holds receive buffers only for the micro-batches of one.
        overrides: changes to the `BlockPlan` of the blocks that match a pattern, as a dict or like
            `layers.0:param_shard=off/layers.1-9:activation_checkpoint=full`.
        rank_order: the rank at each mesh position, like 0+2+1+3.
        replicate: strategy that synchronizes the replicas in place of an all-reduce, like `diloco:period=50`. Separate
            its options by colons.
        framework: the training framework that predictions assume, like `torchtitan:compile=true`. Training always uses
            eager PyTorch.

    Costs, per worker and step: those of `fsdp`, `tensor_parallel` and `pipeline` on their axes. A layout that shards
    nothing reduces gradients in the buckets of `ddp`.

    Use it for a model that does not fit on one device, if no preset does what you need.

    Example:
        >>> Parallel(dp_shard=8, tp=4, pp=2).layout(128).size(["dp_replicate"])
        2

    Source: Liang and others, 2024, arXiv 2410.06511; Rajbhandari and others, 2019, arXiv 1910.02054.
    """

    name = "parallel"
    summary = "any combination of data, sharded, tensor, pipeline, context and expert parallelism"
    paper = Paper(
        title="TorchTitan: One-stop PyTorch native solution for production ready LLM pre-training",
        authors="Wanchao Liang and others",
        year=2024,
        venue="arXiv 2410.06511",
        section="section 2",
    )

    dp_replicate: int = 0
    dp_shard: int = 1
    tp: Count = 1
    pp: Count = 1
    cp: Count = 1
    ep: Count = 1
    param_shard: str | Sequence[str] = "dp_shard+cp"
    grad_shard: str | Sequence[str] = "dp_shard+cp"
    optim_shard: str | Sequence[str] = "dp_shard+cp"
    weight_slices: Count = 1
    two_level_chunks: int = 0
    two_level_min_size: Size = CommOverlap.two_level_min_size
    num_microbatches: Count | None = None
    pipeline_rounds: Count = 1
    overrides: str | Mapping[str, Any] | None = None
    rank_order: str | Sequence[int] | None = None
    replicate: Strategy | None = None
    framework: FrameworkSpec = EAGER

    def __post_init__(self) -> None:
        if isinstance(self.overrides, Mapping):
            object.__setattr__(self, "overrides", format_block_overrides(self.overrides) or None)
        replicate: object = self.replicate
        if isinstance(replicate, str):  # the registry imports this module, so it is looked up late
            parsed = import_module("geartrain.strategies").parse(unnest_options(replicate))
            object.__setattr__(self, "replicate", parsed)
        super().__post_init__()
        check_virtual_stages(self.schedule, self.virtual_stages)
        if self.tp == 1 and (self.sequence_parallel or self.vocab_parallel):
            raise StrategyError("sequence_parallel and vocab_parallel split over the tp axis; give tp=2 or more")
        if self.pp == 1 and (self.split_points or self.schedule != "1f1b"):
            raise StrategyError("schedule and split_points apply to pipelines; give pp=2 or more")
        if self.pipeline_rounds > 1 and (self.pp == 1 or self.num_microbatches is None):
            raise StrategyError("pipeline_rounds splits a pipeline's micro-batches; also give pp and num_microbatches")
        inner = self.replicate
        if inner is not None:
            if not isinstance(inner, Strategy):
                raise StrategyError(f"replicate={inner!r} is not a strategy; give one like geartrain.DiLoCo(period=50)")
            check_supports_sharded_replicas(inner)

    @property
    def effect(self) -> TrainingEffect:
        if self.replicate is not None:
            return self.replicate.effect
        return super().effect

    @property
    def supports_elastic(self) -> bool:
        return self.replicate is not None and self.replicate.supports_elastic

    @property
    def requirements(self) -> Requirements:
        if self.replicate is None:
            return Requirements()
        return replace(self.replicate.requirements, attachable=False)

    @property
    def on_resize(self) -> OnResize:
        if self.replicate is not None:
            return "refused"
        return super().on_resize

    def degrees(self, num_workers: int) -> dict[str, int]:
        """Return the size of each device mesh axis for `num_workers` ranks.

        If the sizes do not multiply to `num_workers`, raises a `StrategyError` that suggests the nearest valid ones.
        """
        fixed = self.pp * self.cp * self.tp * (self.dp_shard or 1) * (self.dp_replicate or 1)
        rest = max(1, num_workers // fixed)
        # A degree of 0 takes the remaining workers. If both are 0, `dp_shard` does.
        if self.dp_shard == 0:
            degrees = {"pp": self.pp, "dp_replicate": self.dp_replicate or 1, "dp_shard": rest}
        else:
            degrees = {"pp": self.pp, "dp_replicate": self.dp_replicate or rest, "dp_shard": self.dp_shard}
        if self.cp > 1:  # an axis that is left out is not enlarged in suggestions
            degrees["cp"] = self.cp
        degrees["tp"] = self.tp
        check_parallel_degrees(degrees, num_workers)
        return degrees

    def layout(self, num_workers: int) -> ParallelLayout:
        """Return the device mesh and sharding plan for `num_workers` ranks, or raise `StrategyError` if impossible."""
        return _build_layout(self, num_workers)

    def roles(self, num_workers: int) -> Roles:
        layout = self.layout(num_workers)
        if self.replicate:
            self.replicate.roles(layout.size(["dp_replicate"]))
        return Roles()

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        return self.layout(num_workers).data_shard(rank)

    def may_use_microbatches(self, num_workers: int) -> bool:
        if self.num_microbatches is None:
            return self.layout(num_workers).pp > 1
        return self.num_microbatches > 1

    def resolve_options(self, job: JobShape) -> Parallel:
        resolved = self
        samples = job.local_batch_sizes(self.data_shard)
        if self.pp > 1 and self.num_microbatches is None:
            limit = limit_microbatches(_MICROBATCHES_PER_STAGE * self.pp, samples, job.task)
            count = choose_num_microbatches(self.schedule, self.pp, samples, limit)
            resolved = replace(resolved, num_microbatches=count)
        if resolved.num_microbatches is not None and min(samples) < resolved.num_microbatches:
            raise StrategyError(
                f"num_microbatches={resolved.num_microbatches} exceeds the {min(samples)} sample(s) of a data-parallel "
                "rank.\n  give a larger batch, or fewer micro-batches"
            )
        resolved.roles(job.num_workers)  # validates the resolved layout
        return resolved

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        # Import lazily: FSDP and pipelining take as long to load as PyTorch, and predictions do not need them.
        from geartrain.strategies.model_parallel.execution.worker import ParallelWorker

        return ParallelWorker(ctx, task, self.layout(ctx.num_workers), self.pp * self.virtual_stages, self.replicate)

    def check_task(self, task: Task, num_workers: int) -> None:
        if task.is_timing_only:
            return
        from geartrain.strategies.model_parallel.execution.model_analysis import validate_layout_before_launch

        validate_layout_before_launch(task, self.layout(num_workers), self.pp * self.virtual_stages)

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        if self.replicate is None or is_sharding_invariant(self.replicate):
            return ()
        return (f"{self.replicate.name} treats each shard as a tensor of its own, so results can depend on the layout",)

    @property
    def steps_per_period(self) -> int:
        return self.replicate.steps_per_period if self.replicate else 1

    @property
    def profiling_steps(self) -> int:
        return self.replicate.profiling_steps if self.replicate else 0


def check_virtual_stages(schedule: PipelineScheduleName, virtual_stages: int) -> None:
    """Raise `StrategyError` unless `virtual_stages` is above 1 for the interleaved schedule and 1 for others."""
    if (virtual_stages > 1) != (schedule == "interleaved"):
        raise StrategyError(
            f"virtual_stages={virtual_stages} does not fit schedule={schedule}: an interleaved schedule has 2 or more "
            "model chunks per stage, and the others have one"
        )


def _build_mesh(options: Parallel, num_workers: int) -> dict[str, int]:
    """Return the size of each mesh axis, outermost first."""
    sizes = {"cp": 1, "ep": options.ep, **options.degrees(num_workers)}
    if sizes["dp_shard"] % options.ep:
        raise StrategyError(
            f"ep={options.ep} must divide dp_shard={sizes['dp_shard']}, whose ranks hold the experts.\n"
            f"  give dp_shard={options.ep}, or a multiple of it"
        )
    sizes["dp_shard"] //= options.ep
    mesh = {}
    for axis in ("pp", "dp_replicate", "dp_shard", "ep", "cp", "tp"):
        # An override such as `tensor=dp_shard.0` uses one prime factor of an axis.
        uses_sub_axes = axis in ("dp_shard", "tp") and re.search(rf"[=+]{axis}\.\d", str(options.overrides))
        if uses_sub_axes and sizes[axis] > 1:
            mesh.update(factorize_mesh_axis(axis, sizes[axis]))
        else:
            mesh[axis] = sizes[axis]
    return mesh


@lru_cache(maxsize=256)
def _build_layout(options: Parallel, num_workers: int) -> ParallelLayout:
    mesh = _build_mesh(options, num_workers)
    default = BlockPlan(
        param_shard=parse_mesh_axes(str(options.param_shard)),
        grad_shard=parse_mesh_axes(str(options.grad_shard)),
        optim_shard=parse_mesh_axes(str(options.optim_shard)),
        tensor=("tp",),
        context=("cp",),
        expert=("ep",),
        sequence_parallel=options.sequence_parallel,
        vocab_parallel=options.vocab_parallel,
        reshard_after_forward=options.reshard_after_forward,
        activation_checkpoint=options.activation_checkpoint,
        cpu_offload=options.cpu_offload,
        activation_offload=options.activation_offload,
        weight_slices=options.weight_slices,
    )
    overrides = []
    if options.overrides:
        for pattern, plan in parse_block_overrides(str(options.overrides), default):
            overrides.append((pattern, expand_mesh_sub_axes(plan, mesh)))
    split_points: list[str] = []
    if options.split_points:
        split_points = str(options.split_points).split("+")
    rank_order = None
    if options.rank_order:
        rank_order = parse_rank_order(str(options.rank_order))
    layout = ParallelLayout(
        mesh=tuple(mesh.items()),
        default=expand_mesh_sub_axes(default, mesh),
        overrides=tuple(overrides),
        split_points=tuple(split_points),
        schedule=options.schedule,
        num_microbatches=options.num_microbatches or options.pp,
        pipeline_rounds=options.pipeline_rounds,
        precision=MixedPrecision(param_dtype=options.param_dtype, reduce_dtype=options.reduce_dtype),
        overlap=CommOverlap(
            prefetch=options.prefetch,
            two_level_chunks=options.two_level_chunks,
            two_level_min_size=options.two_level_min_size,
        ),
        nvme_path=options.nvme_path,
        delayed_update=options.delayed_update,
        rank_order=rank_order,
    )
    _reject_incompatible_options(options, layout)
    return layout


def _reject_incompatible_options(options: Parallel, layout: ParallelLayout) -> None:
    expected = options.pp * options.virtual_stages
    if layout.split_points and layout.num_chunks != expected:
        raise StrategyError(f"pp x virtual_stages is {expected} chunks; give {expected - 1} split point(s)")
    if (options.nvme_path or options.delayed_update) and not all(plan.cpu_offload for plan in layout.plans):
        raise StrategyError("nvme_path and delayed_update need the whole optimizer on the host; give cpu_offload=true")
    if options.delayed_update and options.replicate:
        raise StrategyError("delayed_update would overwrite the weights that replicate= synchronizes; give only one")
    # Blocks without a checkpoint may inherit the option, as long as some block has an input to offload.
    offloaded_modes = {plan.activation_checkpoint for plan in layout.plans if plan.activation_offload}
    if offloaded_modes and ("full" not in offloaded_modes or "selective" in offloaded_modes):
        raise StrategyError("activation_offload moves the inputs of checkpoints; give activation_checkpoint=full")
    for plan in layout.plans:
        if options.replicate and "dp_replicate" in (*plan.optim_shard, *plan.tensor, *plan.context, *plan.expert):
            raise StrategyError("with replicate=, each replica is a whole model; do not shard over dp_replicate")
        if layout.schedule == "zero_bubble" and plan.activation_checkpoint == "selective":
            raise StrategyError(
                "zero_bubble runs backward in two parts, but PyTorch can recompute a selective checkpoint only once.\n"
                "  give activation_checkpoint=full, or schedule=1f1b"
            )
