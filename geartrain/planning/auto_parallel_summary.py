"""Describes the result of an auto-parallelism search, and its speedup over sharding all layers alike."""

from __future__ import annotations

from collections.abc import Iterator

from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.common.number_format import format_duration
from geartrain.core.layout import BlockPlan, ParallelLayout
from geartrain.strategies.model_parallel.parallel import Parallel


def describe_gain_over_uniform_layout(candidate: PlanCandidate) -> str:
    """Compare the throughput of an auto-parallelism result with the best layout that shards all layers alike."""
    uniform = candidate.best_uniform
    if uniform is None:
        return "no uniform layout was found to fit"
    gain = uniform.time_per_sample / candidate.time_per_sample - 1
    tight = ", memory tight" if uniform.analytical.verdict == "tight" else ""
    return (
        f"{abs(gain):.1%} {'more' if gain >= 0 else 'less'} throughput than the best uniform layout "
        f"({uniform.label}, {format_duration(uniform.step_time)} per step{tight})"
    )


def describe_auto_parallel_layout(candidate: PlanCandidate) -> Iterator[str]:
    """Yield phrases that describe the micro-batches, rank order and per-layer sharding of a parallel layout."""
    assert isinstance(candidate.strategy, Parallel)
    layout = candidate.strategy.layout(candidate.ranks)
    yield f"{layout.num_microbatches} micro-batch(es)" + (f", {layout.schedule} schedule" if layout.pp > 1 else "")
    if layout.pipeline_rounds > 1:
        yield f"{layout.pipeline_rounds} rounds"
    if layout.rank_order:
        yield "ranks reordered to avoid slow links"
    if layout.overlap.two_level_chunks:
        yield "two-level collectives"
    for pattern, plan in layout.overrides:
        yield f"{pattern.replace('+', ', ')}: {_describe_block_plan(plan, layout)}"
    yield ("the rest: " if layout.overrides else "all layers: ") + _describe_block_plan(layout.default, layout)


def _describe_block_plan(plan: BlockPlan, layout: ParallelLayout) -> str:
    params, grads, optim = (layout.size(axes) for axes in (plan.param_shard, plan.grad_shard, plan.optim_shard))
    parts = [f"TP {layout.size(plan.tensor)}"] if plan.tensor else []
    if params == grads == optim:
        parts.append(f"FSDP {optim}" if optim > 1 else "unsharded")
    else:
        parts.append(f"parameters/gradients/optimizer in {params}/{grads}/{optim} shards")
    if plan.weight_slices > 1:
        parts.append(f"{plan.weight_slices} slices per weight")
    if plan.activation_checkpoint != "none":
        parts.append(f"{plan.activation_checkpoint} checkpointing")
    if plan.cpu_offload:
        parts.append("CPU offload")
    return ", ".join(parts)
