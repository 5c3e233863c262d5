"""Timing-only simulation of a parallel layout: each rank replays its operators and collectives on meta tensors."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.comm.collectives.p2p import post_recv, post_send, wait_all
from geartrain.common.compute_accounting import (
    COLLECTIVE_LAUNCH,
    HOST_SYNC,
    OpCostSequence,
    add_simulated_op_time,
    add_simulated_op_times,
)
from geartrain.common.op_cost import OpCost
from geartrain.common.torch_compat import all_gather_single, reduce_scatter_single, without_dispatch_modes
from geartrain.core.context import Context
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.core.layout import REPLICATE_AXES, MeshAxes, ParallelLayout
from geartrain.core.strategy import Strategy
from geartrain.core.sync.sharded_replicas import replica_context
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task
from geartrain.core.task_worker import TaskWorker
from geartrain.core.worker import StepResult, Worker
from geartrain.simulator.costs.cross_replica import workload_of_local_shards
from geartrain.simulator.graph.builder import build_step_graph
from geartrain.simulator.graph.mesh_comm_cost import deduplicate_moe_dispatch_tokens, pipeline_stage_rank_groups
from geartrain.simulator.graph.nodes import (
    Allocate,
    AsyncCollective,
    AsyncHostOp,
    GraphNode,
    MeshCollective,
    StageRecv,
    StageSend,
    WaitEvent,
)
from geartrain.simulator.graph.partitioned_model import PartitionedModel, partition_workload
from geartrain.simulator.models.workload_cache import cached_task_workload
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies.model_parallel.execution.cpu_offload_stream import CpuOffloadStream

_DTYPES = {1: torch.uint8, 2: torch.bfloat16, 4: torch.float32, 8: torch.float64}


@dataclass(frozen=True)
class _ProcessGroupKey:
    """Identifies a process group. Asynchronous collectives get their own, because a background task issues them."""

    axes: MeshAxes
    stages: tuple[int, ...]
    is_async: bool


class StepGraphReplayWorker(Worker):
    """Simulates a rank's step without a model, by advancing the clock per operator and issuing its collectives.

    Unlike the analytical schedule, the simulator adds contention between streams, stragglers and faults.

    Args:
        ctx: Context of a run on meta tensors.
        task: Task whose workload is replayed.
        layout, framework, unreduced: See `geartrain.simulator.graph.cost.layout_cost`.
    """

    def __init__(
        self,
        ctx: Context,
        task: Task,
        layout: ParallelLayout,
        framework: FrameworkSpec = EAGER,
        unreduced: MeshAxes = (),
    ) -> None:
        workload = task.workload if isinstance(task, TimingOnlyTask) else cached_task_workload(task)
        self.local_model = partition_workload(workload, layout, framework, unreduced)
        self.model = nn.Module()
        self._ctx = ctx
        self._stage = layout.index(ctx.rank, ("pp",))
        self._pipeline = layout.group(ctx.rank, ("pp",))
        self._groups: dict[_ProcessGroupKey, dist.ProcessGroup] = {}
        for key, ranks in _process_groups(self.local_model):
            group = ctx.group(ranks)
            if group is not None:
                self._groups[key] = group
        self._streams: dict[MeshAxes, BackgroundCollectives] = {}
        for key, group in self._groups.items():
            if key.is_async:
                self._streams[key.axes] = BackgroundCollectives(ctx, group, lambda _: None, "+".join(key.axes))
        self._host_streams = dict[str, CpuOffloadStream]()
        self._events: dict[Hashable, Callable[[], None]] = {None: lambda: None}  # each function waits for its event

    @property
    def nonfinite_flag_param(self) -> Tensor:
        return _make_meta_buffer(4, 4)

    def step(self, batches: Batches) -> StepResult:
        samples = batches.take().num_samples
        self.replay(samples)
        return StepResult(None, samples)

    def replay(self, samples: int) -> None:
        """Simulate the compute and communication of one training step on a local batch of `samples` samples."""
        sends = list[dist.Work]()
        workers = self._ctx.workers
        for node in _stage_nodes_to_replay(self.local_model, self._stage, samples):
            if isinstance(node, OpCostSequence):
                add_simulated_op_times(node)
            elif isinstance(node, MeshCollective):
                self._run_collective(node, self._groups[_ProcessGroupKey(node.axes, node.stages, is_async=False)])
            elif isinstance(node, AsyncCollective):
                self._start_async_collective(node)
            elif isinstance(node, AsyncHostOp):
                self._start_host_op(node)
            elif isinstance(node, WaitEvent):
                self._events[node.event]()
            elif isinstance(node, StageSend):
                sends += post_send(_make_meta_buffer(node.nbytes, 1), self._pipeline[node.stage], workers, node.tag)
            elif isinstance(node, StageRecv):
                works = post_recv(_make_meta_buffer(node.nbytes, 1), self._pipeline[node.stage], workers, node.tag)
                self._events[node.tag] = partial(wait_all, works)
        wait_all(sends)
        for stream in self._streams.values():
            stream.wait()

    def _run_collective(self, collective: MeshCollective, group: dist.ProcessGroup) -> None:
        call = deduplicate_moe_dispatch_tokens(collective, self.local_model.layout, self._stage, self._ctx.nodes)
        _issue_collective(call, group)

    def _start_async_collective(self, node: AsyncCollective) -> None:
        wait_for_input = self._events[node.after]
        done = self._ctx.queue()

        def run(group: dist.ProcessGroup) -> None:
            wait_for_input()
            self._run_collective(node.collective, group)
            done.put(None)

        self._streams[node.collective.axes].start(function=run)
        self._events[node.event] = lambda: done.put(done.get())  # An event may have several waiters.

    def _start_host_op(self, node: AsyncHostOp) -> None:
        if node.stream not in self._host_streams:
            self._host_streams[node.stream] = CpuOffloadStream(self._ctx, node.stream)
        wait_for_input = self._events[node.after]

        def run() -> None:
            wait_for_input()
            add_simulated_op_time(node.op)

        self._events[node.event] = self._host_streams[node.stream].start_job(run)

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return

    def close(self) -> None:
        for stream in self._streams.values():
            stream.close()
        for host_stream in self._host_streams.values():
            host_stream.close()


class ShardedReplicasReplayWorker(TaskWorker):
    """Simulates the timing of a sharded model whose replicas are synchronized by a strategy such as DiLoCo.

    That strategy, `replicate`, sees this rank's shards as the model and the replica's whole step as the forward pass.
    """

    def __init__(
        self, ctx: Context, task: Task, layout: ParallelLayout, framework: FrameworkSpec, replicate: Strategy
    ) -> None:
        self._replica = StepGraphReplayWorker(ctx, task, layout, framework, REPLICATE_AXES)
        shards = _ShardedReplicaTimingTask(self._replica, layout.index(ctx.rank, ("pp",)))
        super().__init__(replica_context(ctx, layout.groups(REPLICATE_AXES)), shards, replicate.attach)

    def close(self) -> None:
        super().close()
        self._replica.close()


class _ShardedReplicaTimingTask(TimingOnlyTask):
    def __init__(self, replica: StepGraphReplayWorker, stage: int) -> None:
        super().__init__(workload_of_local_shards(replica.local_model, stage))
        self._replica = replica

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        self._replica.replay(batch.num_samples)
        return super().batch_loss(model, batch)


@lru_cache(maxsize=128)
def _stage_nodes_to_replay(model: PartitionedModel, stage: int, samples: int) -> list[GraphNode | OpCostSequence]:
    """Return the compute and communication ops of a pipeline stage's step, with consecutive compute ops merged."""
    program: list[GraphNode | OpCostSequence] = []
    pending: list[OpCost] = []
    sequences: dict[Hashable, OpCostSequence] = {}
    final_wait = WaitEvent(None)  # flushes the last operators
    for node in (*build_step_graph(model, stage, samples).nodes, final_wait):
        if isinstance(node, Allocate):
            continue
        if isinstance(node, OpCost):
            pending.append(node)
            continue
        if isinstance(node, MeshCollective) and not node.stages:
            pending.append(COLLECTIVE_LAUNCH)
        if pending:
            # Identical blocks share their operators, and so can share one sequence.
            key = tuple(id(op) for op in pending)
            program.append(sequences.setdefault(key, OpCostSequence(tuple(pending))))
        program.append(node)
        pending = []
        if isinstance(node, WaitEvent) and node.blocks_host:
            pending.append(HOST_SYNC)
    return program


@lru_cache(maxsize=4)
def _process_groups(model: PartitionedModel) -> list[tuple[_ProcessGroupKey, list[int]]]:
    """Return the process groups of all stages with their ranks, since every rank must take part in creating each."""
    layout = model.layout
    seen = set()
    groups = []
    for stage in range(layout.pp):
        for node in _stage_nodes_to_replay(model, stage, layout.num_microbatches):
            call = node.collective if isinstance(node, AsyncCollective) else node
            if not isinstance(call, MeshCollective):
                continue
            key = _ProcessGroupKey(call.axes, call.stages, is_async=isinstance(node, AsyncCollective))
            stages = call.stages or (stage,)
            if (key, stages) in seen:
                continue
            seen.add((key, stages))
            for ranks in pipeline_stage_rank_groups(layout, call.axes, stages).tolist():
                groups.append((key, sorted(ranks)))
    return groups


@lru_cache(maxsize=1024)
def _make_meta_buffer(nbytes: int, element_size: int) -> Tensor:
    with without_dispatch_modes():
        return torch.empty(nbytes // element_size, dtype=_DTYPES[element_size], device="meta")


def _issue_collective(call: MeshCollective, group: dist.ProcessGroup) -> None:
    shard = _make_meta_buffer(call.nbytes // group.size(), call.element_size)
    full = _make_meta_buffer(shard.nbytes * group.size(), call.element_size)
    if call.kind == "all_reduce":
        dist.all_reduce(_make_meta_buffer(call.nbytes, call.element_size), group=group)
    elif call.kind == "broadcast":
        dist.broadcast(_make_meta_buffer(call.nbytes, call.element_size), group=group, group_src=call.root)
    elif call.kind == "reduce":
        dist.reduce(_make_meta_buffer(call.nbytes, call.element_size), group=group, group_dst=call.root)
    elif call.kind == "all_gather":
        all_gather_single(full, shard, group=group)
    elif call.kind == "reduce_scatter":
        reduce_scatter_single(shard, full, group=group)
    else:
        dist.all_to_all_single(full, full, group=group)
