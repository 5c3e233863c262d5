"""`StagedWorker`: trains one stage of a task's model by PyTorch's `torch.distributed.pipelining`.

    step        micro-batches go through the stages in the order of a schedule of PyTorch
    afterwards  gradients are summed over copies of the pipeline; the last stage tells the loss
    update      the task's optimizer, on this stage's parameters

Copies that share the states of a stage gather its parameters before a step, by PyTorch's `fully_shard`, and each gets
its part of the summed gradients. A parameter that several stages use, as scores that are the embedding, has a copy on
each.

A worker keeps its stage alone. For an evaluation and at the end all stages are brought together.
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
from geartrain.distributed.parallel.apply.dtensor_state import PartOptimizer, whole_state
from geartrain.distributed.parallel.apply.fsdp import shard_whole
from geartrain.distributed.parallel.apply.fsdp_comm import ShardCollectives
from geartrain.distributed.parallel.apply.grad_sync import GradientCopies, TiedGradients, staged_mesh
from geartrain.distributed.parallel.apply.stage_check import try_pieces
from geartrain.distributed.parallel.apply.stage_module import Stretch
from geartrain.distributed.parallel.apply.tensor import split_maps
from geartrain.distributed.parallel.schedule_actions import Schedule, Staging
from geartrain.models.tracing.sequential import part_module
from geartrain.models.tracing.tracer import on_meta, stage_parts, task_splits
from geartrain.perf.capture.accounting import uncharged
from geartrain.perf.workload.spec import Part
from geartrain.perf.workload.split import inside, usable
from geartrain.perf.workload.stages import grouped, linked, tied_between
from geartrain.training.core.backward import on_device
from geartrain.training.core.buckets import trainable
from geartrain.training.core.context import Context
from geartrain.training.core.initial_sync import check_equal
from geartrain.training.core.worker import Batch, Batches, StepResult, Task, Worker

_SCHEDULES: Mapping[Schedule, Callable[..., Any]] = {
    "gpipe": ScheduleGPipe,
    "1f1b": Schedule1F1B,
    "interleaved": ScheduleInterleaved1F1B,
    "zero_bubble": ScheduleInterleavedZeroBubble,
}


class StagedWorker(Worker):
    """One worker; arguments `ctx` and `task` as in `Strategy.bind`."""

    def __init__(self, ctx: Context, task: Task, staging: Staging) -> None:
        self._ctx, self._task, self._staging = ctx, task, staging
        mesh = staged_mesh(ctx, staging)
        self._group, self._at = mesh.get_group("stage"), mesh.get_local_rank("stage")
        model = task.model(ctx.seed).to(ctx.device)
        check_equal(model, ctx)
        with uncharged():
            shapes = on_meta(model)
            parts, plain = stage_parts(task, model)
            parts = linked(parts)
            self._all = grouped(parts, staging.sizes)

            def piece_of(part: Part) -> nn.Module:
                return part_module(model, part.modules) if plain else Stretch(model, shapes, part.modules)

            if ctx.rank == 0 and len(self._all) > 1:
                try_pieces(task, model, [piece_of(part) for part in self._all], self._all)
            if staging.tensor > 1:
                splits = usable(inside(task_splits(task, model), parts), staging.tensor)
                split_maps(model, splits, mesh["tensor"])
        mine = range(self._at, len(staging.sizes), staging.stages)
        self._pieces = {piece: piece_of(self._all[piece]) for piece in mine}
        self.model: nn.Module = nn.ModuleList(self._pieces.values())
        self._stage_model = self.model
        places = {id(parameter): place for place, parameter in enumerate(trainable(self.model))}
        listed = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
        self._places = {name: places[id(parameter)] for name, parameter in listed.items() if id(parameter) in places}
        self._shards = ShardCollectives(ctx, mesh, None) if staging.shard else None
        if self._shards:
            if sum(len(trainable(module)) for module in self._pieces.values()) > len(places):
                raise StrategyError(
                    f"pipeline: fsdp=true with a parameter of {task.name} that two pieces on one worker share; "
                    "use fsdp=false, or virtual_stages=1"
                )
            for module in self._pieces.values():
                shard_whole(module, mesh["shard"], self._shards)
        self._optimizer = PartOptimizer(task, self.model)
        self._copies = GradientCopies(mesh)
        self._tied = TiedGradients(ctx, staging, tied_between(parts, staging.sizes, staging.stages, listed))
        self._told = torch.zeros(2, device=ctx.device)  # whether the loss is not finite, and the loss
        self._schedule: tuple[tuple[int, ...], Any] | None = None

    @property
    def nonfinite_flag(self) -> Tensor:
        return self._told

    def step(self, batches: Batches) -> StepResult:
        batch = on_device(batches.take(), self._ctx.device)
        self.model = self._stage_model
        self._optimizer.clear()
        losses: list[Tensor] = []
        first, last = 0 in self._pieces, len(self._all) - 1 in self._pieces
        schedule = self._schedule_for(batch)
        given = {"target": batch.targets, "losses": losses} if last else {}
        for module in self._pieces.values():
            if isinstance(module, FSDPModule):
                module.unshard(async_op=True)  # while the first micro-batch is on its way
        more = {"inputs": batch.inputs} if any(isinstance(piece, Stretch) for piece in self._pieces.values()) else {}
        schedule.step(*([batch.inputs] if first else []), **given, **more, return_outputs=False)
        if losses:
            loss = torch.stack([loss.detach() for loss in losses]).sum() / batch.weight
            self._told.copy_(torch.stack([loss - loss, loss]))
        flag = self._told[:1].clone()
        if self._shards:
            self._shards.wait()
            self._shards.agree(flag)
        self._optimizer.sum_gradients(self._copies, flag)
        self._tied.sum(lambda names: self._optimizer.gradients([self._places[name] for name in names]))
        self._told[:1] = flag
        dist.broadcast(self._told, group=self._group, group_src=self._staging.stages - 1)
        self._optimizer.step()
        return StepResult(None if self._ctx.meta else self._told[1].item(), batch.num_samples)

    def _schedule_for(self, batch: Batch) -> Any:
        """The schedule of PyTorch for batches of this shape."""
        shape = tuple(batch.inputs.shape)
        if self._schedule is None or self._schedule[0] != shape:
            self._schedule = shape, self._made(batch)
        return self._schedule[1]

    def _made(self, batch: Batch) -> Any:
        count, staging = self._staging.micro_batches, self._staging
        if batch.num_samples % count:
            raise StrategyError(
                f"pipeline: {batch.num_samples} sample(s) of a pipeline make no {count} equal micro-batches; "
                "give another batch, or num_microbatches that divide it"
            )
        samples = batch.num_samples // count
        for module in self._pieces.values():
            if isinstance(module, Stretch):
                module.prepare(batch.inputs[:samples])
        between = [self._empty(part, samples) for part in self._all]
        stages = [
            PipelineStage(
                module,
                piece,
                len(staging.sizes),
                self._ctx.device,
                input_args=(between[piece - 1] if piece else batch.inputs[:samples],),
                output_args=(between[piece],),
                group=self._group,
            )
            for piece, module in self._pieces.items()
        ]
        several = staging.schedule in ("interleaved", "zero_bubble")
        loss = partial(self._loss, batch.weight / count)
        return _SCHEDULES[staging.schedule](stages if several else stages[0], count, loss_fn=loss, scale_grads=False)

    def _empty(self, part: Part, samples: int) -> Tensor:
        """What a piece hands on, of which the next one hands back the gradient."""
        kind = getattr(torch, part.dtype)
        return torch.empty((samples, *part.shape), dtype=kind, device=self._ctx.device, requires_grad=True)

    def _loss(self, weight: float, output: Tensor, targets: Tensor) -> Tensor:
        """Of a micro-batch, with its share of the global batch."""
        return self._task.loss(nn.Identity(), Batch(output, targets, weight)) * weight

    def assemble(self) -> None:
        self.model = self._whole()

    @torch.no_grad()
    def _whole(self) -> nn.Module:
        """The model with what each stage has trained."""
        with uncharged():
            whole = self._task.model(self._ctx.seed).to(self._ctx.device)
            for piece, part in enumerate(self._all):
                module = part_module(whole, part.modules)
                if piece in self._pieces:
                    module.load_state_dict(whole_state(self._pieces[piece]))
                for tensor in (*module.parameters(), *module.buffers()):
                    dist.broadcast(tensor.detach(), group=self._group, group_src=piece % self._staging.stages)
        return whole

    def state_dict(self) -> dict[str, Any]:
        return self._optimizer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._optimizer.load_state_dict(state)

    def close(self) -> None:
        self._optimizer.clear()
        if self._shards:
            self._shards.close()
