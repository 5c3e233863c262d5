"""The worker that trains a task under any `ParallelLayout`: FSDP, ZeRO, tensor and pipeline parallelism, and mixes.

A layout arranges the ranks in a mesh with named axes, such as "dp_shard", "tp" and "pp". It says over which axes the
parameters, gradients and optimizer state of each *block* are sharded. A block is a transformer layer, an embedding or
the like. Plain FSDP has the single axis "dp_shard", and skips all code here that mentions pipelines or `replicate`.

The constructor prepares the model:

1. Build it with meta parameters, and a loader for each that recomputes its initial value.
2. Trace one batch to learn the order of the blocks, and verify that splitting the model keeps its results.
3. Apply tensor, context and expert parallelism, then activation checkpointing, then `fully_shard`. Weights are loaded
   and sharded one FSDP unit at a time.
4. Build the user's optimizer, and restrict it to this rank's shards.

The training step is `HookedWorker.step`, which calls `_forward_backward` here:

1. Run forward and backward on each micro-batch. FSDP all-gathers a unit's parameters just before they are needed, and
   reduce-scatters its gradients as soon as they are complete.
2. Wait for those reductions.
3. All-reduce one small message with the loss, the token count and the parameters that were used.
4. Normalize the gradients. `HookedWorker.step` then clips them and steps the optimizer.

Unlike in PyTorch's FSDP, gradients are summed over ranks, not averaged. Each micro-batch's loss is multiplied by its
`BatchLoss.weight`, and the sum is divided by the total weight at the end. This gives the gradient of one process on the
global batch, even if ranks have different numbers of samples or tokens. (`TaskBackward` gets the same result
by counting the tokens before backward, because its strategies may send a gradient as soon as it exists.)
"""

from __future__ import annotations

import gc
import math
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.deferred_read import DeferredRead
from geartrain.core.gradients.backward import weighted_backward
from geartrain.core.gradients.buckets import is_gradient_unused
from geartrain.core.hooks import NoOpHooks, StepHooks, TaskLoop
from geartrain.core.layout import REPLICATE_AXES, MeshAxes, ParallelLayout, exclude_axes
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.strategy import Strategy, is_sharding_invariant
from geartrain.core.sync.initial_sync import check_same_digest
from geartrain.core.sync.sharded_replicas import LocalShardStepHooks, replica_context
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.task.large_model import is_large_builtin
from geartrain.core.task.lazy_storage import ParameterReplacer
from geartrain.core.task.loss import BatchLoss, one_if_zero
from geartrain.core.training_step import BackwardResult, HookedWorker
from geartrain.core.worker import ParameterAccess, WritableParameters
from geartrain.strategies.activation_checkpointing.recomputation import apply_activation_checkpointing
from geartrain.strategies.model_parallel.execution.fsdp_collectives import start_all_reduce
from geartrain.strategies.model_parallel.execution.fsdp_sharding import (
    TORCH_DTYPES,
    ModelWithLoss,
    ShardedModel,
    assign_fsdp_units,
)
from geartrain.strategies.model_parallel.execution.full_model import FullModelGatherer, gather_from_mesh
from geartrain.strategies.model_parallel.execution.mesh_groups import MeshProcessGroups
from geartrain.strategies.model_parallel.execution.model_analysis import (
    ModelAnalysis,
    build_meta_model,
    check_optimizer_supports_sharding,
)
from geartrain.strategies.model_parallel.execution.offloading import DelayedOptimizerStep, HostOptimizerStep
from geartrain.strategies.model_parallel.execution.pipeline_evaluation import PipelineRanks
from geartrain.strategies.model_parallel.execution.pipeline_executor import PipelineExecutor
from geartrain.strategies.model_parallel.execution.pipeline_stages import BlockShapeInference, make_placeholder_tensor
from geartrain.strategies.model_parallel.execution.pipeline_state_dict import load_stage_state_dict, stage_state_dict
from geartrain.strategies.model_parallel.execution.shard_optimizer import GatheringOptimizerStep, ShardOptimizerStep
from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import MeshModelParallelGroup
from geartrain.strategies.model_parallel.layer_sharding.base import apply_splits
from geartrain.strategies.model_parallel.layer_sharding.verification_model import copy_detached

_ParameterGroups = list[tuple[dist.ProcessGroup, list[nn.Parameter]]]
"""Parameters of this rank, each list with the group of ranks that hold copies of them."""

_MAX_EXACT_FLOAT32_INTEGER = 2**24


@dataclass(frozen=True)
class _StepTotals:
    """The results of one step, combined over the ranks that reduce their gradients together.

    Attributes:
        loss: The weighted mean of their losses.
        item_weight: The sum of their `BatchLoss.weight`: their items divided by the samples of the global batch.
        items: How many items, such as tokens, the loss averages. 0 if the task does not count them.
        sample_fraction: The sum of their `Batch.weight`: their fraction of the global batch's samples.
        unused_parameters: This rank's parameters that none of them used.
    """

    loss: float
    item_weight: float
    items: float
    sample_fraction: float
    unused_parameters: list[nn.Parameter]


class ParallelWorker(HookedWorker):
    """Trains this rank's part of a model. No rank holds the whole model, unless the layout replicates it.

    Args:
        num_chunks: Number of pipeline chunks, if the layout has no split points.
        replicate: A strategy, such as DiLoCo, that synchronizes the model replicas along the "dp_replicate" axis.
            Gradients are then reduced only within each replica, and the strategy's hooks do the rest.

    Raises:
        StrategyError: If the layout does not fit the model, or a split would change the result.
    """

    evaluates_averaged_weights = True
    _optimizer: ShardOptimizerStep

    @untimed()
    def __init__(
        self, ctx: Context, task: Task, layout: ParallelLayout, num_chunks: int, replicate: Strategy | None = None
    ) -> None:
        self._ctx = ctx
        self._task = task

        deferred = build_meta_model(task, ctx.seed, ctx.device)
        untrained = None
        if layout.pp > 1 and is_large_builtin(task, deferred.model):  # a later build would add to the stage's memory
            untrained = deferred.with_model(copy_detached(deferred.model, {}))
        self._analysis = ModelAnalysis(task, deferred, layout, num_chunks, ctx.device)
        if ctx.rank == 0:  # every rank would find the same
            self._analysis.verify_stages()
        # Weights are not broadcast. Each rank computes them itself, so all must have built the same model.
        check_same_digest(str(deferred.checksum), ctx)
        self.model = self._analysis.model
        self._layout = self._analysis.layout  # now with the split points of a pipeline
        self._trainable_names = [name for name, parameter in self.model.named_parameters() if parameter.requires_grad]

        # Most of what follows creates process groups, which all ranks must do in the same order.
        self._mesh = MeshProcessGroups(ctx, self._layout)
        strategy_axes = () if replicate is None else REPLICATE_AXES
        if untrained is not None:
            gc.collect()  # frees the models of earlier checks before the weights are loaded
        self._parallelize(strategy_axes)
        self._tied_parameters = self._find_tied_parameters()
        self._optimizer = self._build_optimizer()
        check_optimizer_supports_sharding(self._optimizer.optimizer, self._layout)

        # Without a `replicate` strategy, these keep their defaults.
        self.step_hooks = NoOpHooks()
        self._normalizes_per_replica = False
        self._replica_batch_weight = 1.0  # by which the strategy weights this replica's gradient
        self._replica_items_per_sample = 1.0
        self._exchange_peers: dist.ProcessGroup | None = None  # the replicas with which it averages gradients
        self._duplicate_shards: _ParameterGroups = []
        if replicate is not None:
            self._attach_replicate_strategy(replicate)

        self.parameter_access = self._find_parameter_access()

        self._totals_group = self._find_totals_group()
        # Replicas that another strategy synchronizes may differ, so each evaluates by itself, and rank 0's counts.
        evaluation_axes = exclude_axes(layout.axes, strategy_axes)
        self._evaluates_with_rank_zero = 0 in self._layout.group(ctx.rank, evaluation_axes)
        gather_tensor = partial(gather_from_mesh, self._analysis, self._mesh)
        self._full_model = FullModelGatherer(
            ctx,
            task,
            self._analysis.named_state_tensors,
            gather_tensor,
            self._mesh.group(evaluation_axes),
            self._stage_holds_tensor,
            self._pipeline_ranks(evaluation_axes),
            self,
            untrained,
        )
        self.distributed_metrics: dict[str, float] | None = None
        self._losses: list[BatchLoss] = []  # of the micro-batches of the current step
        self._nonfinite_flag = torch.zeros(1, device="cpu" if ctx.uses_meta_tensors else ctx.device)
        self._counts_items: bool | None = None  # whether the loss does, which the first step shows
        self._order_mismatch: DeferredRead | float = 0.0

    # Setup

    def _parallelize(self, unsynced: MeshAxes) -> None:
        """Split and shard the meta model in place, and load this rank's weights.

        Args:
            unsynced: Mesh axes over which gradients must not be reduced, because `replicate` synchronizes them.
        """
        analysis = self._analysis
        model = self.model
        layout = self._layout
        mesh = self._mesh
        device = self._ctx.device
        split_plan = analysis.split_plan
        self.notes = split_plan.notes

        # These look at the model before it is split.
        parameters = ParameterReplacer(model)
        self._units = assign_fsdp_units(model, analysis.trace, layout, split_plan.expert_params, unsynced)
        root = ModelWithLoss(model)
        self._pipeline = self._build_pipeline(root)

        # Each of these wraps the one before, so a recomputation repeats the collectives of tensor parallelism.
        apply_splits(model, split_plan.splits, lambda axes: MeshModelParallelGroup(mesh.device_mesh(axes)))
        apply_activation_checkpointing(model, analysis.blocks, layout, analysis.trace.changed_buffers)

        # Every pipeline stage keeps the whole module tree. The parameters of other stages take no memory.
        loaders = {name: load for name, load in analysis.deferred.loaders.items() if self._stage_holds_tensor(name)}
        for name in parameters.aliases:
            if name not in loaders:
                parameters[name] = make_placeholder_tensor(parameters[name], device)
        self._sharded = ShardedModel(root, parameters, mesh, self._units, loaders)
        analysis.deferred.free_recorded_init()

    def _build_pipeline(self, root: ModelWithLoss) -> PipelineExecutor | None:
        partition = self._analysis.partition
        if partition is None:
            return None
        device = self._ctx.device
        shapes = BlockShapeInference(self.model, partition, device, self._analysis.compute_loss)
        stages = self._mesh.group(("pp",))
        return PipelineExecutor(root, partition, shapes, self._layout, stages, device, self._weighted_loss)

    def _pipeline_ranks(self, axes: MeshAxes) -> PipelineRanks | None:
        """Return which ranks of this rank's group along `axes` hold each chunk of the pipeline, if there is one."""
        partition = self._analysis.partition
        if partition is None:
            return None
        layout = self._layout
        stages = [layout.index(rank, ("pp",)) for rank in layout.group(self._ctx.rank, axes)]
        ranks_by_chunk = []
        for chunk in range(partition.num_chunks):
            ranks_by_chunk.append([rank for rank, stage in enumerate(stages) if stage == chunk % layout.pp])
        return PipelineRanks(partition, ranks_by_chunk)

    def _stage_holds_tensor(self, name: str) -> bool:
        """Return whether this rank's pipeline stage has a parameter or buffer. Without a pipeline, it has all."""
        return self._mesh.stage in self._analysis.stages_holding_tensor(name)

    def _find_tied_parameters(self) -> _ParameterGroups:
        """Return the parameters that this stage shares with others, such as an embedding tied to the LM head."""
        names_by_stages: dict[tuple[int, ...], list[str]] = {}
        for name in self._trainable_names:
            stages = tuple(self._analysis.stages_holding_tensor(name))
            if len(stages) > 1:
                names_by_stages.setdefault(stages, []).append(name)
        tied = []
        for stages, names in names_by_stages.items():
            group = self._mesh.stage_group(stages)
            if group is not None:
                tied.append((group, [self._sharded.parameters[name] for name in names]))
        return tied

    def _build_optimizer(self) -> ShardOptimizerStep:
        # The gradient norm for clipping is summed over the pipeline stages. Only the first stage that holds a tied
        # parameter counts it.
        norm_group = None
        if self._pipeline is not None:
            norm_group = self._mesh.group(("pp",))
        norm_exclude = []
        for group, parameters in self._tied_parameters:
            if group.rank() != 0:
                norm_exclude += parameters

        arguments = (self._task, self.model, self._sharded.parameters, norm_group, norm_exclude)
        layout = self._layout
        if layout.delayed_update:
            return DelayedOptimizerStep(*arguments, nvme_path=layout.nvme_path, ctx=self._ctx)
        if layout.default.cpu_offload:
            return HostOptimizerStep(*arguments, nvme_path=layout.nvme_path)
        optimizer = GatheringOptimizerStep(*arguments, layout=layout)
        if optimizer.gathers:
            self.notes += ("Muon gathers each matrix for its update; the analytical model ignores this traffic",)
        return optimizer

    def _find_parameter_access(self) -> ParameterAccess:
        layout = self._layout
        # A stage lacks the other stages' parameters, and a delayed update overwrites the weights with its own copy.
        if layout.pp > 1 or layout.delayed_update:
            return ParameterAccess(attributes=True)
        writable: WritableParameters = "frozen" if self.step_hooks.owns_step else "all"
        if layout.is_unsharded and TORCH_DTYPES[layout.precision.param_dtype] is None:
            return ParameterAccess(forward=writable, after_step=writable, freeze=True)
        # The forward pass sees gathered or cast copies. Between steps, the model holds the master weights.
        return ParameterAccess(after_step=writable)

    @property
    def fixed_num_microbatches(self) -> int | None:
        return None if self._pipeline is None else self._layout.num_microbatches

    # The training step

    def _forward_backward(self, batch: Batch) -> BackwardResult:
        """Compute the gradients, and reduce them over all ranks that the `replicate` strategy does not synchronize."""
        self.model = self._analysis.model  # `gather_full_model` may have replaced it
        self._losses = []
        if self.microbatch_sizes is None:
            self._run_microbatches(batch.split(self._layout.num_microbatches))
        else:
            self._run_microbatches(batch.split_into(self.microbatch_sizes))
        used_parameters = self._sharded.finish_gradient_reduction()
        # Each pipeline stage has computed only its own part of a tied parameter's gradient.
        for group, parameters in self._tied_parameters:
            wait = start_all_reduce(parameters, group, dtype=None)
            wait()

        loss = None
        if self._losses:  # in a pipeline, only the last stage computes a loss
            loss = BatchLoss.combine(self._losses)
        message, checksum = self._all_reduce_totals(batch, loss, used_parameters)
        self._check_reduction_order()
        if self._can_update_without_totals(used_parameters):
            return self._leave_totals_on_device(message, checksum, batch, loss)
        totals = self._read_totals(message, checksum)
        self._counts_items = totals.items > 0 or totals.item_weight == 0
        # All ranks in the group have the same reduced loss, so they stop at the same step.
        self._nonfinite_flag.fill_(0.0 if math.isfinite(totals.loss) else math.nan)

        # The reductions filled missing gradients with zeros. A single process would have None, so that the optimizer
        # applies neither weight decay nor momentum.
        for parameter in totals.unused_parameters:
            parameter.grad = None
        # This also undoes the float16 loss scale, and detects an overflow.
        self._optimizer.normalize_gradients(self._gradient_divisor(totals))
        if self._ctx.elastic is not None and self._optimizer.scaler and self._optimizer.scaler.overflowed:
            self._optimizer.zero_grad()  # the step is only skipped, whereas the job would reject infinite gradients
        if self._normalizes_per_replica:
            self._replica_batch_weight = totals.sample_fraction
            self._replica_items_per_sample = totals.item_weight / (totals.sample_fraction or 1.0)

        worker_loss: Tensor | float
        if loss is not None and self._pipeline is None:
            worker_loss = loss.mean
            items = loss.items
        else:
            # Most stages have no loss of their own, so all report the total, with their batch's share of the items.
            worker_loss = totals.loss
            items = None
            if self._counts_items:
                items = totals.items * batch.weight / totals.sample_fraction
        return BackwardResult(
            replica_loss=torch.tensor(totals.loss, device=self._ctx.device),
            worker_loss=worker_loss,
            items=items,
            unused_parameters=totals.unused_parameters,
        )

    def _can_update_without_totals(self, used_parameters: set[Tensor]) -> bool:
        """Return whether the host need not wait for the totals, because none of its decisions depends on them."""
        if not self.defers_reads or self._counts_items is None or self._normalizes_per_replica:
            return False
        return all(parameter is None or parameter in used_parameters for parameter in self._trainable_parameters())

    def _leave_totals_on_device(
        self, message: Tensor, checksum: int, batch: Batch, loss: BatchLoss | None
    ) -> BackwardResult:
        weighted_loss, item_weight, total_items, sample_fraction, checksum_sum = message[:5]
        total_loss = weighted_loss / (one_if_zero(item_weight) if self._counts_items else item_weight)
        self._nonfinite_flag.copy_(total_loss - total_loss)  # 0, or NaN if the loss is not finite
        self._order_mismatch = DeferredRead(checksum_sum - checksum)
        self._optimizer.normalize_gradients(item_weight if self._counts_items else 1.0)
        worker_loss = total_loss
        items = None
        if loss is not None and self._pipeline is None:
            worker_loss = loss.mean
            items = loss.items
        elif self._counts_items:
            items = total_items * batch.weight / sample_fraction
        return BackwardResult(replica_loss=total_loss, worker_loss=worker_loss, items=items, unused_parameters=[])

    def trained_shards(self) -> list[nn.Parameter]:
        """Return the parameters that this rank trains now."""
        return [each for each in self._trainable_parameters() if each is not None and each.requires_grad]

    def run_extra_pass(self, batch: Batch) -> Tensor:
        """Between steps, add scaled gradients that no strategy sees. Return the scaled loss, or 0 without one."""
        self._losses = []
        self._run_microbatches(batch.split(self.fixed_num_microbatches or 1))
        self._sharded.finish_gradient_reduction()
        return BatchLoss.combine(self._losses).mean * self._optimizer.loss_scale if self._losses else torch.zeros(())

    def _run_microbatches(self, microbatches: Sequence[Batch]) -> None:
        """Run forward and backward on each micro-batch, accumulating gradients."""
        if self._pipeline is not None:
            # The schedule interleaves micro-batches, so all reductions wait for `finish_gradient_reduction`.
            self._sharded.begin_microbatch(is_last=False)
            self._pipeline.run(microbatches)
            return
        for microbatch in microbatches:
            self._sharded.begin_microbatch(is_last=microbatch is microbatches[-1])
            loss = self._sharded.forward(partial(self._weighted_loss, self.model, microbatch))
            weighted_backward(loss, 1.0)  # the loss is already weighted

    def _weighted_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Run the user's loss function on a micro-batch, record its result, and return the scalar to differentiate."""
        loss = self._analysis.compute_loss(model, batch, count_on_device=self.defers_reads)
        self._losses.append(loss.detach())
        # Context-parallel ranks compute the same loss, and their gradients are summed.
        context_size = self._layout.size(self._layout.default.context)
        return loss.mean * (loss.weight * self._optimizer.loss_scale / context_size)

    def _all_reduce_totals(
        self, batch: Batch, loss: BatchLoss | None, used_parameters: set[Tensor]
    ) -> tuple[Tensor, int]:
        """Sum the loss statistics over the ranks. Return the sums, and what the sum of the checksums should be.

        One message carries everything: four sums, a checksum of the order in which the gradients were reduced, and a
        flag for each trainable parameter.
        """
        group = self._totals_group
        # Tensor- and context-parallel ranks have the same samples and the same loss, so only the first one counts.
        plan = self._layout.default
        is_first_copy = self._layout.index(self._ctx.rank, (*plan.tensor, *plan.context)) == 0
        dtype = torch.promote_types(next(self.model.parameters()).dtype, torch.float32)
        sums = [0.0, 0.0, 0.0, 0.0]
        device_sums = []  # they replace the first of `sums` once the message is on the device
        if loss is not None and is_first_copy:
            sums[3] = batch.weight
            if isinstance(loss.weight, Tensor) and isinstance(loss.items, Tensor):
                device_sums = [loss.mean * loss.weight, loss.weight, loss.items]
            else:
                sums[1] = float(loss.weight)
                sums[2] = float(loss.items or 0.0)
                if self.defers_reads:
                    device_sums = [loss.mean.to(dtype) * loss.weight]
                else:
                    sums[0] = loss.mean.item() * sums[1]

        # Collectives are matched by their order. If ranks reduce equally large units in different orders, nothing
        # fails, but the gradients of different blocks are added up. The checksum is cut so that its sum is exact.
        checksum = 0
        if self._pipeline is None:  # stages reduce different units anyway
            checksum = self._sharded.order_checksum % (_MAX_EXACT_FLOAT32_INTEGER // group.size())

        # The flags cover all pipeline stages, so that every rank's message has the same length.
        used_flags = [parameter in used_parameters for parameter in self._trainable_parameters()]

        message = torch.tensor([*sums, checksum, *used_flags], dtype=dtype)
        if self.defers_reads:
            message = message.pin_memory().to(self._ctx.device, non_blocking=True)
            for index, value in enumerate(device_sums):
                message[index].copy_(value)
        else:
            message = message.to(self._ctx.device)
        if group.size() > 1:
            dist.all_reduce(message, group=group)
        return message, checksum * group.size()

    def _trainable_parameters(self) -> list[nn.Parameter | None]:
        """Return the whole model's trainable parameters, with None for those of other pipeline stages."""
        return [self._sharded.parameters.get(name) for name in self._trainable_names]

    def _check_reduction_order(self) -> None:
        """Raise `StrategyError` if the last totals show that ranks have reduced their gradients in different orders."""
        if float(self._order_mismatch):
            raise StrategyError(
                "ranks reduced the gradients of blocks in different orders, because the loss uses the output of a "
                "block on only some of them.\n  multiply that output by zero instead of dropping it, or use ddp"
            )

    def _read_totals(self, message: Tensor, checksum: int) -> _StepTotals:
        weighted_loss, item_weight, items, sample_fraction, checksum_sum, *use_counts = message.tolist()
        self._order_mismatch = checksum_sum - checksum
        self._check_reduction_order()
        unused_parameters = []
        for parameter, count in zip(self._trainable_parameters(), use_counts, strict=True):
            if parameter is not None and count == 0:
                unused_parameters.append(parameter)
        mean_loss = weighted_loss / (item_weight or 1.0)  # the weight is 0 if no sample has a labeled token
        return _StepTotals(mean_loss, item_weight, items, sample_fraction, unused_parameters)

    def _gradient_divisor(self, totals: _StepTotals) -> float:
        """Return the number that turns the weighted sum of the gradients into their mean."""
        if not self._normalizes_per_replica:
            # Without an item count, the weights are fractions of the global batch and sum to 1, up to rounding.
            return totals.item_weight if totals.items else 1.0
        if self._exchange_peers is None:  # each replica applies its own gradient, as under DiLoCo
            return totals.item_weight
        # These replicas average their gradients by batch weight, so each item must weigh the same in all of them.
        # With G_r the weighted sum of replica r, and f_r its sample fraction, the strategy computes
        #     sum_r f_r * G_r / divisor_r,   which must equal   sum(f) * sum(G) / sum(item_weight).
        # So divisor_r = f_r * sum(item_weight) / sum(f). Over all replicas, the f_r sum to 1.
        sums = torch.tensor([totals.item_weight, totals.sample_fraction], dtype=torch.float64, device=self._ctx.device)
        dist.all_reduce(sums, group=self._exchange_peers)
        item_weight, sample_fraction = sums
        return totals.sample_fraction * float(item_weight / sample_fraction)

    def _after_update(self) -> None:
        if self._task.after_step is None:  # which may read the gradients
            self._optimizer.zero_grad()  # free the gradients before an evaluation or a checkpoint
        self._sync_duplicate_shards()

    @property
    def nonfinite_flag_param(self) -> Tensor:
        return self._nonfinite_flag

    # Replicas that another strategy synchronizes

    def _attach_replicate_strategy(self, strategy: Strategy) -> None:
        """Attach `strategy` to this rank's shards. It sees them as a whole model, and the replicas as its workers."""
        if isinstance(self._optimizer, GatheringOptimizerStep) and self._optimizer.gathers:
            raise StrategyError(f"replicate={strategy.name} cannot run Muon on shards.\n  use fsdp or hsdp")
        ctx = replica_context(self._ctx, self._layout.groups(REPLICATE_AXES))
        shards = self._optimizer.shards
        buffers = {name: buffer for name, buffer in self.model.named_buffers() if self._stage_holds_tensor(name)}

        def follow_hooks() -> None:
            assert ctx.adapter is not None and isinstance(self.step_hooks, LocalShardStepHooks)
            self.step_hooks.follow_inner_hooks()
            self._configure_exchange(ctx.adapter.strategy.name, ctx.adapter.is_sharding_invariant, hooks, ctx)
            self._replica_batch_weight = 1.0
            self._totals_group = self._find_totals_group()

        loop = TaskLoop(
            model=shards.as_module(buffers, ctx.device),
            optimizer=self._optimizer.optimizer,
            batch_weight=lambda: self._replica_batch_weight,
            clip_gradients=self._clip_sharded_gradients,
            needs_all_gradients=lambda: True,
            loss_weight=lambda: (1.0, self._replica_items_per_sample),
            on_hooks_changed=follow_hooks,
        )
        hooks = (ctx.adapter or strategy).attach(ctx, loop)
        self.step_hooks = LocalShardStepHooks(hooks, loop, shards)
        self._configure_exchange(strategy.name, is_sharding_invariant(strategy), hooks, ctx)

    def _configure_exchange(self, name: str, is_invariant: bool, hooks: StepHooks, ctx: Context) -> None:
        self._exchange_peers = None if hooks.needs_own_weight else hooks.gradient_group(ctx)
        if (self._exchange_peers is not None or hooks.needs_own_weight) and self._optimizer.scaler:
            raise StrategyError(
                f"replicate={name} exchanges gradients, but each replica has its own float16 loss scale.\n"
                "  use autocast=torch.bfloat16"
            )
        # A strategy that sums the replicas' gradients needs each one's share of the global mean. The others need the
        # mean over the replica's own samples.
        self._normalizes_per_replica = hooks.needs_own_weight or not hooks.sums_gradients
        if not is_invariant:
            self._duplicate_shards = self._find_duplicate_shards()

    def _find_totals_group(self) -> dist.ProcessGroup:
        axes = self._layout.axes
        if self._normalizes_per_replica:
            axes = exclude_axes(axes, REPLICATE_AXES)
        return self._mesh.group(axes)

    def _find_duplicate_shards(self) -> _ParameterGroups:
        """Return the shards of which several ranks within one model replica hold a copy."""
        groups: dict[dist.ProcessGroup, list[nn.Parameter]] = {}

        def add(axes: MeshAxes, names: Sequence[str]) -> None:
            if not axes:
                return
            group = self._mesh.group(axes)  # on all stages, even those without such parameters
            for name in names:
                groups.setdefault(group, []).append(self._sharded.parameters[name])

        for unit in self._units:
            held = [name for name in unit.parameter_names if self._stage_holds_tensor(name)]
            split = [name for name in held if name in self._sharded.split_names]
            unsplit = [name for name in held if name not in self._sharded.split_names]
            # Tensor-parallel ranks hold copies of what they do not split, such as the weights of a norm.
            add((*unit.replica_axes, *unit.model_parallel_axes), unsplit)
            add(unit.replica_axes, split)
        return [*groups.items(), *self._tied_parameters]

    def _sync_duplicate_shards(self) -> None:
        """Overwrite each duplicate shard with its first copy. Compression or gossip may have let them diverge."""
        for group, parameters in self._duplicate_shards:
            shards = [local_tensor(parameter) for parameter in parameters if parameter.requires_grad]
            if not shards:
                continue
            flat = torch.cat([shard.flatten() for shard in shards])
            dist.broadcast(flat, group=group, group_src=0)
            for shard, values in zip(shards, flat.split([shard.numel() for shard in shards]), strict=True):
                shard.copy_(values.view_as(shard))

    def _clear_unused_gradients(self, parameters: Sequence[nn.Parameter]) -> None:
        # The strategy's exchange may have given these a gradient again.
        for parameter in parameters:
            if parameter.grad is None:
                continue
            shard = local_tensor(parameter.grad)
            if self._normalizes_per_replica:
                # Another replica may have used the parameter, and applies its gradient even if this shard of it is
                # zero, as for embedding rows that no token selected.
                is_unused = is_gradient_unused(shard)
            else:
                # No replica used it. Compression may still send what it held back in earlier steps.
                is_unused = not shard.any()
            if is_unused:
                parameter.grad = None

    def _clip_sharded_gradients(self) -> None:
        # The strategy has worked on plain tensors, but the global norm needs the placements of the DTensors.
        self._optimizer.shards.copy_gradients_to_dtensors()
        self._optimizer.clip()

    # Evaluation, checkpoints and the end of training

    def apply_pending_updates(self) -> None:
        self._check_reduction_order()
        super().apply_pending_updates()

    def finish(self) -> None:
        self._check_reduction_order()
        self._optimizer.finish()
        self.step_hooks.finish()
        self._sync_duplicate_shards()

    def gather_full_model(self) -> None:
        self.model = self._full_model.gather()

    def prepare_evaluation(self) -> None:
        self.distributed_metrics = self._full_model.evaluate(
            self.averaged_weights, serves_rank_zero=self._evaluates_with_rank_zero
        )

    def evaluation_model(self) -> AbstractContextManager[nn.Module]:
        return self._full_model.model_on_rank_zero()

    def model_state_dict(self) -> dict[str, Any]:
        return stage_state_dict(self._analysis.model, self._stage_holds_tensor)

    def state_dict(self) -> dict[str, Any]:
        hooks_state = self.step_hooks.state_dict()  # first, because it waits for in-flight communication
        state = {"model": self.model_state_dict(), "optimizer": self._optimizer.state_dict()}
        if hooks_state:
            state["hooks"] = hooks_state
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        load_stage_state_dict(self._analysis.model, self._stage_holds_tensor, state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
        if state.get("hooks"):
            self.step_hooks.load_state_dict(state["hooks"])

    def close(self) -> None:
        self.step_hooks.close()
        self._sharded.close()
        self._optimizer.close()
        self._optimizer.zero_grad()
