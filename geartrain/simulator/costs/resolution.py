"""Resolves the options of a strategy that depend on the model's costs or on the cluster.

`Strategy.resolve_options` needs no simulator, and is enough to train. This module adds the choices that need a cost
model, such as pipeline stages of equal compute time.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import replace
from typing import TYPE_CHECKING

from geartrain.core.job_shape import JobShape
from geartrain.core.layout import check_parallel_degrees
from geartrain.core.strategy import Strategy
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.graph.framework_profiles import load_framework
from geartrain.simulator.graph.pipeline_partition import balanced_split_points
from geartrain.simulator.workload.pipeline_chunks import with_sequential_blocks
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.model_parallel.megatron import Megatron
from geartrain.strategies.model_parallel.parallel import LayoutStrategy, Parallel
from geartrain.strategies.model_parallel.pipeline import Pipeline
from geartrain.strategies.model_parallel.preset import ParallelPreset

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task


class CostBasedChoice(ABC):
    """Mixin for a strategy whose method includes planning with a cost model, such as `auto` or a layout search."""

    @abstractmethod
    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> Strategy:
        """Return the strategy to train with, which may be of another type. See `resolve_with_costs`."""


def needs_workload(strategy: Strategy) -> bool:
    """Return whether `resolve_with_costs` may use the workload. If not, the caller need not trace the model."""
    return isinstance(strategy, CostBasedChoice | LayoutStrategy)


def resolve_with_costs(
    strategy: Strategy,
    workload: Workload | None,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel = DEFAULT_COMPUTE,
    task: Task | None = None,
) -> Strategy:
    """Return the strategy with all automatic options resolved, including those of `Strategy.resolve_options`.

    Args:
        workload: Description of one training step, or None if the model cannot be traced.
        placement: Assignment of workers and services to devices.
        batch: Global batch size.
        compute_model: Estimates compute time on the devices.
        task: The task to train, for options that depend on its data. None in a prediction.

    Raises:
        ConfigurationError: If the options do not fit the model, the cluster or the batch size.
    """
    if isinstance(strategy, Parallel):
        return resolve_parallel(strategy, workload, placement, batch, compute_model, task)
    if isinstance(strategy, ParallelPreset):
        return resolve_preset(strategy, workload, placement, batch, compute_model, task)
    if isinstance(strategy, CostBasedChoice):
        strategy = strategy.choose_options(workload, placement, batch, compute_model, task)
    return strategy.resolve_options(_job_shape(placement, batch, task))


def resolve_parallel(
    strategy: Parallel,
    workload: Workload | None,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel = DEFAULT_COMPUTE,
    task: Task | None = None,
) -> Parallel:
    """Check a layout against the workload, and balance its pipeline stages. See `resolve_with_costs`."""
    load_framework(strategy.framework)  # validates
    layout = strategy.layout(placement.num_workers)
    if workload is not None and workload.tp_pairs and not strategy.overrides:
        _check_tensor_parallel_degree(strategy, workload, placement.num_workers)
    resolved = strategy.resolve_options(_job_shape(placement, batch, task))
    if strategy.pp == 1 or strategy.split_points or workload is None:
        return resolved

    num_chunks = strategy.pp * strategy.virtual_stages
    points = balanced_split_points(workload, layout, num_chunks, placement, compute_model, strategy.framework)
    resolved = replace(resolved, split_points=points)
    resolved.layout(placement.num_workers)  # validates
    return resolved


def resolve_preset(
    preset: ParallelPreset,
    workload: Workload | None,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel = DEFAULT_COMPUTE,
    task: Task | None = None,
) -> ParallelPreset:
    """Resolve a preset like the layout that it expands to, but keep its type. See `resolve_with_costs`."""
    job = _job_shape(placement, batch, task)
    if isinstance(preset, Pipeline):
        if job.num_workers == 1:
            return preset
        if workload is not None:
            num_blocks = len(with_sequential_blocks(workload).blocks)
            num_stages = preset.num_stages(job.num_workers, max_stages=num_blocks // preset.virtual_stages)
            preset = replace(preset, pp=num_stages)
    resolved = preset.resolve_options(job)
    parallel = resolve_parallel(resolved.parallel(job.num_workers), workload, placement, batch, compute_model)
    if isinstance(resolved, Pipeline | Megatron):
        return replace(resolved, split_points=parallel.split_points or None)
    return resolved


def _job_shape(placement: Placement, batch: int, task: Task | None) -> JobShape:
    return JobShape(nodes=placement.nodes[: placement.num_workers], batch=batch, speeds=placement.speeds, task=task)


def _check_tensor_parallel_degree(strategy: Parallel, workload: Workload, num_workers: int) -> None:
    """Reject a tensor-parallel degree that cannot shard any column- and row-parallel pair of linear layers.

    With sequence parallelism, it must be able to shard all such pairs.
    """
    slices = [pair.num_slices for pair in workload.tp_pairs]
    shards_no_pair = all(count % strategy.tp for count in slices)
    if strategy.sequence_parallel or shards_no_pair:
        limit = (math.gcd(*slices), f"key/value heads or features of {workload.name}")
        check_parallel_degrees(strategy.degrees(num_workers), num_workers, {"tp": limit})
