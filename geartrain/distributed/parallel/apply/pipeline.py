"""Pipeline-parallel training with `torch.distributed.pipelining`.

A step runs a PyTorch schedule, all-reduces gradients over DP replicas, broadcasts the loss from the last stage, and
updates this stage's parameters. With FSDP, replicas all-gather the stage before the step and reduce-scatter its
gradients. Tied parameters have a copy on each stage that uses them.

A worker holds only its own stage. The full model is gathered for evaluation and at the end.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.pipelining import (
    PipelineStage,
    Schedule1F1B,
    ScheduleGPipe,
    ScheduleInterleaved1F1B,
    ScheduleInterleavedZeroBubble,
)

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.apply.dtensor_state import LocalShardOptimizer, full_state_dict
from geartrain.distributed.parallel.apply.fsdp import shard_as_one_unit
from geartrain.distributed.parallel.apply.fsdp_comm import FSDPCollectives
from geartrain.distributed.parallel.apply.grad_sync import ReplicaGradSync, TiedGradSync, make_pipeline_mesh
from geartrain.distributed.parallel.apply.stage_check import verify_stage_split
from geartrain.distributed.parallel.apply.stage_module import StageModule
from geartrain.distributed.parallel.apply.tensor import apply_tp
from geartrain.models.tracing.sequential import as_sequential
from geartrain.models.tracing.tracer import copy_to_meta, pipeline_blocks, task_tp_pairs
from geartrain.perf.capture.accounting import uncharged
from geartrain.perf.graph.schedule_actions import PipelineLayout, PipelineScheduleName
from geartrain.perf.workload.spec import Block
from geartrain.perf.workload.stages import group_blocks, merge_multi_output_blocks, tied_parameters_by_stages
from geartrain.perf.workload.tp_sharding import divisible_tp_pairs, tp_pairs_within_blocks
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.initial_sync import check_same_weights
from geartrain.training.core.worker import StepResult, Worker
from geartrain.training.task.batch import Batch, Batches
from geartrain.training.task.definition import Task

_SCHEDULES: Mapping[PipelineScheduleName, Callable[..., Any]] = {
    "gpipe": ScheduleGPipe,
    "1f1b": Schedule1F1B,
    "interleaved": ScheduleInterleaved1F1B,
    "zero_bubble": ScheduleInterleavedZeroBubble,
}


class PipelineStageWorker(Worker):
    """Worker that trains one pipeline stage, optionally with tensor parallelism and FSDP."""

    def __init__(self, ctx: Context, task: Task, layout: PipelineLayout) -> None:
        self._ctx, self._task, self._layout = ctx, task, layout
        mesh = make_pipeline_mesh(ctx, layout)
        self._group, self._stage_index = mesh.get_group("stage"), mesh.get_local_rank("stage")
        model = task.build_model(ctx.seed).to(ctx.device)
        check_same_weights(model, ctx)
        with uncharged():
            meta_model = copy_to_meta(model)
            blocks, is_sequential = pipeline_blocks(task, model)
            blocks = merge_multi_output_blocks(blocks)
            self._chunk_specs = group_blocks(blocks, layout.blocks_per_chunk)

            def make_chunk(block: Block) -> nn.Module:
                return (
                    as_sequential(model, block.modules)
                    if is_sequential
                    else StageModule(model, meta_model, block.modules)
                )

            if ctx.rank == 0 and len(self._chunk_specs) > 1:
                verify_stage_split(task, model, [make_chunk(block) for block in self._chunk_specs], self._chunk_specs)
            if layout.tp > 1:
                pairs = divisible_tp_pairs(tp_pairs_within_blocks(task_tp_pairs(task, model), blocks), layout.tp)
                apply_tp(model, pairs, mesh["tensor"])
        local_chunks = range(self._stage_index, len(layout.blocks_per_chunk), layout.pp)
        self._chunks = {chunk: make_chunk(self._chunk_specs[chunk]) for chunk in local_chunks}
        self.model: nn.Module = nn.ModuleList(self._chunks.values())
        self._stage_model = self.model
        index_by_id = {id(parameter): index for index, parameter in enumerate(trainable_parameters(self.model))}
        named_params = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
        self._param_indices = {
            name: index_by_id[id(parameter)] for name, parameter in named_params.items() if id(parameter) in index_by_id
        }
        self._fsdp = FSDPCollectives(ctx, mesh, None) if layout.fsdp else None
        if self._fsdp:
            if sum(len(trainable_parameters(module)) for module in self._chunks.values()) > len(index_by_id):
                raise StrategyError(
                    f"pipeline: fsdp=true with a parameter of {task.name} that two pieces on one worker share; "
                    "use fsdp=false, or virtual_stages=1"
                )
            for module in self._chunks.values():
                shard_as_one_unit(module, mesh["shard"], self._fsdp)
        self._optimizer = LocalShardOptimizer(task, self.model)
        self._replica_sync = ReplicaGradSync(mesh)
        self._tied = TiedGradSync(
            ctx, layout, tied_parameters_by_stages(blocks, layout.blocks_per_chunk, layout.pp, named_params)
        )
        self._flag_and_loss = torch.zeros(2, device=ctx.device)  # whether the loss is not finite, and the loss
        self._schedule: tuple[tuple[int, ...], Any] | None = None

    @property
    def nonfinite_flag(self) -> Tensor:
        return self._flag_and_loss

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take().to(self._ctx.device)
        self.model = self._stage_model
        self._optimizer.zero_grad()
        losses: list[Tensor] = []
        first, last = 0 in self._chunks, len(self._chunk_specs) - 1 in self._chunks
        schedule = self._schedule_for(batch)
        loss_kwargs = {"target": batch.targets, "losses": losses} if last else {}
        for module in self._chunks.values():
            if isinstance(module, FSDPModule):
                module.unshard(async_op=True)  # while the first micro-batch is on its way
        input_kwargs = (
            {"inputs": batch.inputs} if any(isinstance(chunk, StageModule) for chunk in self._chunks.values()) else {}
        )
        schedule.step(*([batch.inputs] if first else []), **loss_kwargs, **input_kwargs, return_outputs=False)
        if losses:
            loss = torch.stack([loss.detach() for loss in losses]).sum() / batch.weight
            self._flag_and_loss.copy_(torch.stack([loss - loss, loss]))
        flag = self._flag_and_loss[:1].clone()
        if self._fsdp:
            self._fsdp.wait()
            self._fsdp.agree(flag)
        self._optimizer.all_reduce_gradients(self._replica_sync, flag)
        self._tied.all_reduce(lambda names: self._optimizer.gradients([self._param_indices[name] for name in names]))
        self._flag_and_loss[:1] = flag
        dist.broadcast(self._flag_and_loss, group=self._group, group_src=self._layout.pp - 1)
        self._optimizer.step()
        return StepResult(None if self._ctx.meta else self._flag_and_loss[1].item(), batch.num_samples)

    def _schedule_for(self, batch: Batch) -> Any:
        """Return the PyTorch schedule, rebuilding it if the batch shape has changed."""
        shape = tuple(batch.inputs.shape)
        if self._schedule is None or self._schedule[0] != shape:
            self._schedule = shape, self._build_schedule(batch)
        return self._schedule[1]

    def _build_schedule(self, batch: Batch) -> Any:
        count, layout = self._layout.num_microbatches, self._layout
        if batch.num_samples % count:
            raise StrategyError(
                f"pipeline: {batch.num_samples} sample(s) of a pipeline make no {count} equal micro-batches; "
                "give another batch, or num_microbatches that divide it"
            )
        samples = batch.num_samples // count
        for module in self._chunks.values():
            if isinstance(module, StageModule):
                module.prepare(batch.inputs[:samples])
        example_outputs = [self._empty_output(block, samples) for block in self._chunk_specs]
        stages = [
            PipelineStage(
                module,
                chunk,
                len(layout.blocks_per_chunk),
                self._ctx.device,
                input_args=(example_outputs[chunk - 1] if chunk else batch.inputs[:samples],),
                output_args=(example_outputs[chunk],),
                group=self._group,
            )
            for chunk, module in self._chunks.items()
        ]
        is_multi_stage = layout.schedule in ("interleaved", "zero_bubble")
        loss = partial(self._loss, batch.weight / count)
        return _SCHEDULES[layout.schedule](
            stages if is_multi_stage else stages[0], count, loss_fn=loss, scale_grads=False
        )

    def _empty_output(self, block: Block, samples: int) -> Tensor:
        """Return an uninitialized tensor shaped like a chunk's output activations."""
        dtype = getattr(torch, block.dtype)
        return torch.empty((samples, *block.shape), dtype=dtype, device=self._ctx.device, requires_grad=True)

    def _loss(self, weight: float, output: Tensor, targets: Tensor) -> Tensor:
        """Return a micro-batch's loss, weighted by its fraction of the global batch."""
        return self._task.compute_loss(nn.Identity(), Batch.pair(output, targets, weight)).mean * weight

    def gather_full_model(self) -> None:
        self.model = self._gather_stages()

    @torch.no_grad()
    def _gather_stages(self) -> nn.Module:
        """Return a full model with the weights broadcast from every stage."""
        with uncharged():
            full_model = self._task.build_model(self._ctx.seed).to(self._ctx.device)
            for chunk, block in enumerate(self._chunk_specs):
                module = as_sequential(full_model, block.modules)
                if chunk in self._chunks:
                    module.load_state_dict(full_state_dict(self._chunks[chunk]))
                for tensor in (*module.parameters(), *module.buffers()):
                    dist.broadcast(tensor.detach(), group=self._group, group_src=chunk % self._layout.pp)
        return full_model

    def model_state_dict(self) -> dict[str, Any]:
        return self._gather_stages().state_dict()

    def state_dict(self) -> dict[str, Any]:
        return self._optimizer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._optimizer.load_state_dict(state)

    def close(self) -> None:
        self._optimizer.zero_grad()
        if self._fsdp:
            self._fsdp.close()
