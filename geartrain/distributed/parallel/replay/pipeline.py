"""`StagedShapes`: what `PipelineStageWorker` computes and sends, for a model without numbers.

PyTorch's schedules look at numbers before their first step. Here a worker goes through the same actions: it waits for
what an action needs, charges its work and sends what comes of it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.distributed.collectives.p2p import post_recv, post_send, wait_all
from geartrain.distributed.parallel.apply.fsdp_comm import FSDPCollectives
from geartrain.distributed.parallel.apply.grad_sync import ReplicaGradSync, TiedGradSync, make_pipeline_mesh
from geartrain.distributed.parallel.replay.fsdp_copies import into_gather, into_sum, out_of_gather
from geartrain.models.tasks.workload_task import WorkloadTask
from geartrain.models.tracing.tracer import task_workload
from geartrain.perf.capture.accounting import charge, charge_all
from geartrain.perf.compute.compute import OpCost, backward_op_cost, forward_op_cost, update_op_cost
from geartrain.perf.graph.fsdp_units import padded_shard_numel
from geartrain.perf.graph.schedule_actions import (
    PipelineAction,
    PipelineLayout,
    actions_by_stage,
    grad_accumulation_cost,
    prefetches_receives,
    remote_dependencies,
)
from geartrain.perf.workload.spec import ParameterSpec
from geartrain.perf.workload.stages import (
    WorkloadChunk,
    as_block_chain,
    split_into_chunks,
    tied_parameters_by_stages,
    unique_parameters,
)
from geartrain.perf.workload.tp_sharding import shard_workload, tp_all_reduce_sizes, with_block_local_tp_pairs
from geartrain.training.core.context import Context
from geartrain.training.core.worker import StepResult, Worker
from geartrain.training.task.batch import Batches
from geartrain.training.task.definition import Task


class StagedShapes(Worker):
    """One worker; arguments as of `PipelineStageWorker`."""

    def __init__(self, ctx: Context, task: Task, staging: PipelineLayout) -> None:
        self._staging = staging
        workload = task.workload if isinstance(task, WorkloadTask) else task_workload(task)
        whole = with_block_local_tp_pairs(as_block_chain(workload, allow_tied=True))
        self._workload, self._summed = shard_workload(whole, staging.tp), tp_all_reduce_sizes(whole, staging.tp)
        mesh = make_pipeline_mesh(ctx, staging)
        self._group, self._at, self._copies = (
            mesh.get_group("stage"),
            mesh.get_local_rank("stage"),
            ReplicaGradSync(mesh),
        )
        self._neighbours = mesh.get_group("tensor")
        self._pieces = split_into_chunks(self._workload, staging.blocks_per_chunk)
        order = actions_by_stage(staging.schedule, staging.pp, len(staging.blocks_per_chunk), staging.num_microbatches)
        self._row, self._halved = order[self._at], staging.schedule == "zero_bubble"
        self._ahead = prefetches_receives(staging.schedule)
        self._mine = self._pieces[self._at :: staging.pp]
        self._shards = FSDPCollectives(ctx, mesh, None) if staging.fsdp else None
        self._kept = self._numel(unique_parameters(self._mine))
        self._used = {one.name: one for piece in self._pieces for one in piece.parameters}
        homes = tied_parameters_by_stages(self._workload.blocks, staging.blocks_per_chunk, staging.pp, self._used)
        self._tied = TiedGradSync(ctx, staging, homes)
        self._gathers = dict[int, dist.Work]()
        self.model = nn.Module()
        self._flag = torch.zeros(2, device="meta")

    @property
    def nonfinite_flag(self) -> Tensor:
        return self._flag

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take()
        samples, sends = batch.num_samples // self._staging.num_microbatches, list[dist.Work]()
        for at, piece in enumerate(self._mine):
            self._gather(self._at + at * self._staging.pp, piece)
        coming = self._receive(self._row[0], samples)
        for action, following in zip(self._row, [*self._row[1:], None], strict=True):
            here, coming = coming, self._receive(following, samples) if self._ahead else []
            wait_all(here)
            self._compute(action, samples)
            coming = coming if self._ahead else self._receive(following, samples)
            sends += self._send(action, samples)
        wait_all(sends)
        self._sum_gradients()
        dist.broadcast(self._flag, group=self._group, group_src=self._staging.pp - 1)
        if self._kept:
            charge(update_op_cost(self._workload, self._kept))
        return StepResult(None, batch.num_samples)

    def _numel(self, parameters: Iterable[ParameterSpec]) -> int:
        """Elements that a worker keeps of them."""
        if self._shards:
            return sum(padded_shard_numel(one.shape, self._shards.size) for one in parameters)
        return sum(one.numel for one in parameters)

    def _empty(self, numel: int) -> Tensor:
        return torch.empty(numel, dtype=_kind(self._workload.element_size), device="meta")

    def _gather(self, at: int, piece: WorkloadChunk) -> None:
        """Begin to make a piece whole whose parameters are shared."""
        if self._shards and piece.parameters:
            size, numel, kind = self._shards.size, self._numel(piece.parameters), _kind(self._workload.element_size)
            charge_all(into_gather((numel,), size, kind, kind))
            self._gathers[at] = self._shards.gather(self._empty(size * numel), self._empty(numel))

    def _sum_gradients(self) -> None:
        """Over copies, and over stages that have a parameter in common."""
        if self._shards:
            size, kind = self._shards.size, _kind(self._workload.element_size)
            for piece in (piece for piece in self._mine if piece.parameters):
                numel = self._numel(piece.parameters)
                charge_all(into_sum(tuple(one.shape for one in piece.parameters), numel, size, kind))
                self._shards.reduce(self._empty(numel), self._empty(size * numel))
            self._shards.wait()
            self._shards.agree(self._flag[:1])
        elif self._kept:
            gradient = self._empty(self._kept)
            self._copies.all_reduce([gradient], self._flag[:1].to(gradient.dtype))
        self._tied.all_reduce(lambda names: [self._empty(self._numel(self._used[name] for name in names))])

    def _receive(self, action: PipelineAction | None, samples: int) -> list[dist.Work]:
        """Begin to receive what an action needs from other stages."""
        works = list[dist.Work]()
        for before in remote_dependencies(action, len(self._pieces), self._halved) if action else ():
            if (peer := before.chunk % self._staging.pp) != self._at:
                works += post_recv(self._message(before, samples), peer, self._group, _tag(before))
        return works

    def _message(self, action: PipelineAction, samples: int) -> Tensor:
        """What an action hands to another stage: activations, or the gradient of those that came in."""
        giver = action.chunk if action.kind == "F" else action.chunk - 1
        return torch.empty(samples * self._pieces[giver].output_bytes, dtype=torch.uint8, device="meta")

    def _send(self, action: PipelineAction, samples: int) -> list[dist.Work]:
        to = action.chunk + (1 if action.kind == "F" else -1)
        if action.kind == "W" or not 0 <= to < len(self._pieces) or to % self._staging.pp == self._at:
            return []
        return post_send(self._message(action, samples), to % self._staging.pp, self._group, _tag(action))

    def _compute(self, action: PipelineAction, samples: int) -> None:
        workload, piece = self._workload, self._pieces[action.chunk]
        forward, backward = self._summed
        if self._shards and action.chunk in self._gathers:
            self._gathers.pop(action.chunk).wait()
            kind = _kind(workload.element_size)
            charge_all(out_of_gather((self._numel(piece.parameters),), self._shards.size, kind))
        if action.kind == "F":
            for place in piece.layers:
                charge(forward_op_cost(workload, workload.layers[place], samples))
                self._sum(forward.get(place, 0) * samples)
            return
        for place in reversed(piece.layers):
            work = backward_op_cost(workload, workload.layers[place], samples)
            charge(work if action.kind == "B" else half(work))
            self._sum(backward.get(place, 0) * samples if action.kind != "W" else 0)
        if action.kind != "I" and action.microbatch and piece.numel:
            charge(grad_accumulation_cost(workload.dtype, piece.numel, len(piece.parameters), workload.element_size))

    def _sum(self, numel: int) -> None:
        """Over the workers that share linear maps."""
        if numel:
            kind = torch.bfloat16 if self._workload.dtype in ("bf16", "fp16") else _kind(self._workload.element_size)
            dist.all_reduce(torch.empty(numel, dtype=kind, device="meta"), group=self._neighbours)

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return

    def close(self) -> None:
        if self._shards:
            self._shards.close()


def half(work: OpCost) -> OpCost:
    """One of the two products that backward has for each of forward."""
    return OpCost(work.name, work.flop / 2, work.nbytes / 2, work.dtype, -(-work.num_kernels // 2))


def _tag(action: PipelineAction) -> int:
    return (2 * action.chunk + (action.kind != "F")) * 2**12 + action.microbatch


def _kind(size: int) -> torch.dtype:
    return {2: torch.bfloat16, 4: torch.float32, 8: torch.float64}[size]
