"""The worker that trains a task under any `ParallelLayout`.

build       on the meta device; trace one batch and verify the splits
apply       tensor, context and expert parallelism, then activation checkpointing, then `fully_shard`
step        micro-batches or a pipeline schedule, gradient reductions, and the optimizer on local shards
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.layer_sharding.autograd_collectives import MeshModelParallelGroup
from geartrain.distributed.parallel.layer_sharding.base import apply_splits
from geartrain.distributed.parallel.layout.activation_checkpointing import apply_activation_checkpointing
from geartrain.distributed.parallel.layout.fsdp_collectives import start_all_reduce
from geartrain.distributed.parallel.layout.fsdp_sharding import ModelWithLoss, ShardedModel, assign_fsdp_units
from geartrain.distributed.parallel.layout.full_model import FullModelGatherer, gather_full_state_tensors
from geartrain.distributed.parallel.layout.lazy_storage import ParameterReplacer
from geartrain.distributed.parallel.layout.mesh_groups import MeshProcessGroups
from geartrain.distributed.parallel.layout.model_analysis import (
    ModelAnalysis,
    build_meta_model,
    check_optimizer_supports_sharding,
)
from geartrain.distributed.parallel.layout.offloading import DelayedOptimizerStep, HostOptimizerStep
from geartrain.distributed.parallel.layout.pipeline_executor import PipelineExecutor
from geartrain.distributed.parallel.layout.pipeline_stages import BlockShapeInference, make_placeholder_tensor
from geartrain.distributed.parallel.layout.shard_optimizer import ShardOptimizerStep
from geartrain.distributed.parallel.pipeline_state_dict import load_stage_state_dict, stage_state_dict
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.perf.layout import MeshAxes, ParallelLayout, exclude_axes
from geartrain.training.core.backward import weighted_backward
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import NoOpHooks, StepHooks, TaskLoop
from geartrain.training.core.initial_sync import check_same_digest
from geartrain.training.core.local_shards import local_tensor
from geartrain.training.core.sharded_replicas import LocalShardStepHooks, is_sharding_invariant, replica_context
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.training_step import BackwardResult, HookedWorker
from geartrain.training.task.batch import Batch
from geartrain.training.task.definition import Task
from geartrain.training.task.loss import BatchLoss

_REPLICA_AXES = ("dp_replicate",)
_ParameterGroups = list[tuple[dist.ProcessGroup, list[nn.Parameter]]]


@dataclass(frozen=True)
class _StepLossStatistics:
    """Loss statistics of one training step, summed over the ranks that reduce their gradients together.

    Attributes:
        loss, weight, items: As in `BatchLoss`.
        batch_weight: Their fraction of the global batch's samples.
        unused_parameters: This rank's parameters that none of them used.
    """

    loss: float
    weight: float
    items: float
    batch_weight: float
    unused_parameters: list[nn.Parameter]


class ParallelWorker(HookedWorker):
    """Trains this rank's part of a model. No rank holds the whole model, unless the layout replicates it.

    Args:
        num_chunks: Number of pipeline chunks, if the layout has no split points.
        replicate: Synchronizes the "dp_replicate" axis, in place of a gradient all-reduce.

    Raises:
        StrategyError: If the layout does not fit the model, or a split would change the result.
    """

    _optimizer: ShardOptimizerStep

    @uncharged()
    def __init__(
        self, ctx: Context, task: Task, layout: ParallelLayout, num_chunks: int, replicate: Strategy | None = None
    ) -> None:
        self._ctx = ctx
        self._task = task
        deferred = build_meta_model(task, ctx.seed, ctx.device)
        self._analysis = analysis = ModelAnalysis(task, deferred, layout, num_chunks, ctx.device)
        if ctx.rank == 0:
            analysis.verify_stages()
        check_same_digest(str(analysis.deferred.checksum), ctx)
        self.model = analysis.model
        self._layout = analysis.layout
        self._mesh = MeshProcessGroups(ctx, analysis.layout)
        self._trainable = [name for name, parameter in self.model.named_parameters() if parameter.requires_grad]
        self._parallelize(_REPLICA_AXES if replicate else ())
        self._tied = self._tied_parameter_groups()
        self._optimizer = self._build_optimizer()
        check_optimizer_supports_sharding(self._optimizer.optimizer, self._layout)
        self._batch_weight = 1.0
        self._count_group: dist.ProcessGroup | None = None
        self.step_hooks = self._attach_cross_replica_strategy(replicate) if replicate else NoOpHooks()
        self._copies = self._duplicate_shard_groups() if replicate and not is_sharding_invariant(replicate) else []
        self._is_local = replicate is not None and not self.step_hooks.sums_gradients
        self._totals_group = self._mesh.group(exclude_axes(layout.axes, _REPLICA_AXES if self._is_local else ()))
        self._full_model = FullModelGatherer(ctx, task, partial(gather_full_state_tensors, analysis, self._mesh))
        self._losses: list[BatchLoss] = []
        self._flag = torch.zeros(1)

    def _parallelize(self, unsynced: MeshAxes) -> None:
        analysis = self._analysis
        model = self.model
        layout = self._layout
        mesh = self._mesh
        device = self._ctx.device
        slots = ParameterReplacer(model)
        root = ModelWithLoss(model)
        plan = analysis.split_plan
        self.notes = plan.notes
        self._units = assign_fsdp_units(model, analysis.trace, layout, plan.expert_params, unsynced)
        self._pipeline = None
        if partition := analysis.partition:
            shapes = BlockShapeInference(model, partition, device, analysis.compute_loss)
            group = mesh.group(("pp",))
            self._pipeline = PipelineExecutor(root, partition, shapes, layout, group, device, self._weighted_loss)
        apply_splits(model, plan.splits, lambda axes: MeshModelParallelGroup(mesh.device_mesh(axes)))
        apply_activation_checkpointing(model, analysis.blocks, layout, analysis.trace.changed_buffers)
        loaders = {name: load for name, load in analysis.deferred.loaders.items() if self._stage_holds_tensor(name)}
        for name in slots.aliases.keys() - loaders.keys():
            slots[name] = make_placeholder_tensor(slots[name], device)
        self._sharded = ShardedModel(root, slots, mesh, self._units, loaders)
        analysis.deferred.free_recorded_init()

    def _stage_holds_tensor(self, name: str) -> bool:
        return self._mesh.stage in self._analysis.stages_holding_tensor(name)

    def _tied_parameter_groups(self) -> _ParameterGroups:
        """Return this rank's parameters that other pipeline stages hold too, with the groups of those stages."""
        names_by_stages = dict[tuple[int, ...], list[str]]()
        for name in self._trainable:
            if len(stages := self._analysis.stages_holding_tensor(name)) > 1:
                names_by_stages.setdefault(tuple(stages), []).append(name)
        groups = [(self._mesh.stage_group(stages), names) for stages, names in names_by_stages.items()]
        return [(group, [self._sharded.parameters[name] for name in names]) for group, names in groups if group]

    def _build_optimizer(self) -> ShardOptimizerStep:
        stages = self._mesh.group(("pp",)) if self._pipeline else None
        copies = [parameter for group, parameters in self._tied if group.rank() for parameter in parameters]
        arguments = (self._task, self.model, self._sharded.parameters, stages, copies)
        layout = self._layout
        if layout.delayed_update:
            return DelayedOptimizerStep(*arguments, nvme_path=layout.nvme_path, ctx=self._ctx)
        if layout.default.cpu_offload:
            return HostOptimizerStep(*arguments, nvme_path=layout.nvme_path)
        return ShardOptimizerStep(*arguments)

    def _attach_cross_replica_strategy(self, strategy: Strategy) -> StepHooks:
        ctx = replica_context(self._ctx, self._layout.groups(_REPLICA_AXES))
        shards = self._optimizer.shards
        buffers = {name: buffer for name, buffer in self.model.named_buffers() if self._stage_holds_tensor(name)}
        model = shards.as_module(buffers, ctx.device)
        loop = TaskLoop(
            model=model,
            optimizer=self._optimizer.optimizer,
            batch_weight=lambda: self._batch_weight,
            clip_gradients=self._clip_sharded_gradients,
            needs_all_gradients=lambda: True,
        )
        hooks = strategy.attach(ctx, loop)
        self._count_group = hooks.gradient_group(ctx)
        if self._count_group is not None and self._optimizer.scaler:
            raise StrategyError(
                f"replicate={strategy.name} exchanges gradients, but each replica has its own float16 loss scale.\n"
                "  use autocast=torch.bfloat16"
            )
        return LocalShardStepHooks(hooks, loop, shards)

    def _duplicate_shard_groups(self) -> _ParameterGroups:
        """Return `(process group, parameters)` for shards that several ranks within one model replica hold
        copies of.
        """
        groups = dict[dist.ProcessGroup, list[nn.Parameter]]()
        for unit in self._units:
            for is_split in (False, True):
                axes = unit.replica_axes if is_split else (*unit.replica_axes, *unit.model_parallel_axes)
                group = self._mesh.group(axes) if axes else None
                for name in unit.parameter_names:
                    if group and self._stage_holds_tensor(name) and (name in self._sharded.split_names) == is_split:
                        groups.setdefault(group, []).append(self._sharded.parameters[name])
        return [*groups.items(), *self._tied]

    @property
    def nonfinite_flag_param(self) -> Tensor:
        return self._flag

    def _forward_backward(self, batch: Batch) -> BackwardResult:
        """Compute the gradients, and reduce them over all ranks that the `replicate` strategy does not synchronize."""
        self.model = self._analysis.model  # `gather_full_model` may have replaced it
        self._losses = []
        self._run_microbatches(batch.split(self._layout.num_microbatches))
        used = self._sharded.finish_gradient_reduction()
        for group, parameters in self._tied:
            start_all_reduce(parameters, group, None)()

        loss = BatchLoss.combine(self._losses) if self._losses else None  # only the last pipeline stage has one
        totals = self._all_reduce_loss_statistics(batch, loss, used)
        # All ranks in the group have the same reduced loss, so they stop at the same step.
        self._flag.fill_(0.0 if math.isfinite(totals.loss) else math.nan)
        for parameter in totals.unused_parameters:
            parameter.grad = None  # as in one process, the optimizer skips it
        self._optimizer.normalize_gradients(self._gradient_divisor(totals))
        self._batch_weight = totals.batch_weight if self._is_local else 1.0

        worker_loss: Tensor | float
        if loss is not None and self._pipeline is None:
            worker_loss = loss.mean
            items = loss.items
        else:
            worker_loss = totals.loss
            items = totals.items * batch.weight / totals.batch_weight or None
        return BackwardResult(
            replica_loss=torch.tensor(totals.loss, device=self._ctx.device),
            worker_loss=worker_loss,
            items=items,
            unused_parameters=totals.unused_parameters,
        )

    def _run_microbatches(self, microbatches: Sequence[Batch]) -> None:
        if self._pipeline:
            self._sharded.prepare_backward(is_last=False)
            self._pipeline.run(microbatches)
            return
        for microbatch in microbatches:
            self._sharded.prepare_backward(is_last=microbatch is microbatches[-1])
            weighted_backward(self._sharded.forward(partial(self._weighted_loss, self.model, microbatch)), 1.0)

    def _weighted_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        loss = self._analysis.compute_loss(model, batch)
        self._losses.append(loss.detach())
        # Context-parallel ranks compute the same loss, and their gradients are summed.
        return loss.mean * (loss.weight * self._optimizer.loss_scale / self._layout.size(self._layout.default.context))

    def _all_reduce_loss_statistics(
        self, batch: Batch, loss: BatchLoss | None, used: set[Tensor]
    ) -> _StepLossStatistics:
        plan = self._layout.default
        group = self._totals_group
        sums = [0.0] * 4
        if loss is not None and not self._layout.index(self._ctx.rank, (*plan.tensor, *plan.context)):
            sums = [loss.mean.item() * loss.weight, loss.weight, loss.items or 0.0, batch.weight]
        order = 0 if self._pipeline else self._sharded.order_checksum % (2**24 // group.size())  # exact in float32
        parameters = [self._sharded.parameters.get(name) for name in self._trainable]
        dtype = torch.promote_types(next(self.model.parameters()).dtype, torch.float32)
        message = torch.tensor([*sums, order, *(p in used for p in parameters)], dtype=dtype, device=self._ctx.device)
        if group.size() > 1:
            dist.all_reduce(message, group=group)
        weighted_loss, weight, items, batch_weight, orders, *users = message.tolist()
        if orders != order * group.size():
            raise StrategyError(
                "ranks reduced the gradients of blocks in different orders, because the loss uses the output of a "
                "block on only some of them.\n  multiply that output by zero instead of dropping it, or use ddp"
            )
        unused = [p for p, count in zip(parameters, users, strict=True) if p is not None and not count]
        return _StepLossStatistics(weighted_loss / (weight or 1.0), weight, items, batch_weight, unused)

    def _after_update(self) -> None:
        self._optimizer.zero_grad()  # free the gradients before an evaluation or a checkpoint
        self._sync_duplicate_shards()

    def _gradient_divisor(self, totals: _StepLossStatistics) -> float:
        if not self._is_local:
            return totals.weight if totals.items else 1.0
        if self._count_group is None:
            return totals.weight
        # These replicas average their gradients by batch weight, so each item must weigh the same in all of them.
        sums = torch.tensor([totals.weight, totals.batch_weight], dtype=torch.float64, device=self._ctx.device)
        dist.all_reduce(sums, group=self._count_group)
        return totals.batch_weight * float(sums[0] / sums[1])

    def _clear_unused_gradients(self, parameters: Sequence[nn.Parameter]) -> None:
        for parameter in parameters:  # the strategy's buckets may have filled them with zeros
            if parameter.grad is not None and not local_tensor(parameter.grad).any():
                parameter.grad = None

    def _clip_sharded_gradients(self) -> None:
        self._optimizer.shards.copy_gradients_to_dtensors()
        self._optimizer.clip()

    def _sync_duplicate_shards(self) -> None:
        """Re-synchronize duplicate parameter shards within a replica, which compression or gossip may let diverge."""
        for group, parameters in self._copies:
            if shards := [local_tensor(parameter) for parameter in parameters if parameter.requires_grad]:
                flat = torch.cat([shard.flatten() for shard in shards])
                dist.broadcast(flat, group=group, group_src=0)
                for shard, values in zip(shards, flat.split([shard.numel() for shard in shards]), strict=True):
                    shard.copy_(values.view_as(shard))

    def finish(self) -> None:
        self._optimizer.finish()
        self.step_hooks.finish()
        self._sync_duplicate_shards()

    def gather_full_model(self) -> None:
        self.model = self._full_model.gather()

    def prepare_evaluation(self) -> None:
        self._full_model.spill_to_disk()

    def evaluation_model(self) -> AbstractContextManager[nn.Module]:
        return self._full_model.disk_backed_model()

    def model_state_dict(self) -> dict[str, Any]:
        return stage_state_dict(self._analysis.model, self._stage_holds_tensor)

    def state_dict(self) -> dict[str, Any]:
        hooks_state = self.step_hooks.state_dict()  # first, because it waits for in-flight communication
        state = {"model": self.model_state_dict(), "optimizer": self._optimizer.state_dict()}
        return {**state, "hooks": hooks_state} if hooks_state else state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        load_stage_state_dict(self._analysis.model, self._stage_holds_tensor, state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
        if state.get("hooks"):
            self.step_hooks.load_state_dict(state["hooks"])

    def close(self) -> None:
        self.step_hooks.close()
        self._sharded.close()
        self._full_model.close()
        self._optimizer.close()
        self._optimizer.zero_grad()
