"""Chooses the worker of a rank in a timing-only run, where the model cannot be sharded or recomputed."""

from __future__ import annotations

from dataclasses import replace

from geartrain.common.compute_accounting import untimed
from geartrain.core.context import Context, WorkerFactory
from geartrain.core.task.definition import Task
from geartrain.core.worker import Service, Worker
from geartrain.simulator.costs.muon import workload_with_muon
from geartrain.simulator.graph.checkpointed_workload import checkpointed_workload
from geartrain.simulator.graph.framework_profiles import framework_for_layout
from geartrain.simulator.models.workload_cache import cached_task_workload
from geartrain.simulator.timing_only.step_graph_replay import ShardedReplicasReplayWorker, StepGraphReplayWorker
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies.local.inner_muon import task_with_muon
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.preset import ParallelPreset
from geartrain.strategies.options import CheckpointOptions


def bind_timing_only(ctx: Context, strategy: WorkerFactory, task: Task) -> Worker | Service:
    """Create this rank's worker or service for a run on meta tensors.

    A parallel layout replays its step graph. Any other strategy runs its own code, and activation checkpointing becomes
    part of the task's costs.
    """
    if isinstance(strategy, ParallelPreset):
        strategy = strategy.parallel_on_nodes(ctx.nodes[: ctx.num_workers])
    if isinstance(strategy, Parallel):
        layout = strategy.layout(ctx.num_workers)
        if strategy.replicate:
            return ShardedReplicasReplayWorker(ctx, task, layout, strategy.framework, strategy.replicate)
        return StepGraphReplayWorker(ctx, task, layout, framework_for_layout(strategy))

    if ctx.role != "worker":
        return strategy.bind(ctx, task)
    if isinstance(strategy, LocalSGD) and strategy.inner_optimizer == "muon":
        task = _with_muon(task)
        strategy = replace(strategy, inner_optimizer="task")
    if isinstance(strategy, CheckpointOptions) and strategy.activation_checkpoint != "none":
        workload = task.workload if isinstance(task, TimingOnlyTask) else cached_task_workload(task)
        task = TimingOnlyTask(checkpointed_workload(workload, strategy.activation_checkpoint))
        strategy = replace(strategy, activation_checkpoint="none")
    return strategy.bind(ctx, task)


def _with_muon(task: Task) -> Task:
    if not isinstance(task, TimingOnlyTask):
        return task_with_muon(task)
    with untimed():  # recording the optimizer's operators is not part of this rank's training
        workload = workload_with_muon(task.workload)
    return TimingOnlyTask(workload, recorded=task.recorded)
