"""Determines and verifies how to shard a model for a parallel layout, without any communication."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import accumulate
from typing import Any, NoReturn
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.common.tensor_trees import map_tensors, tensor_storages_in
from geartrain.core.gradients.sparse_gradients import reject_sparse_gradients
from geartrain.core.layout import ParallelLayout
from geartrain.core.model.analysis.block_tracer import ActivationRef
from geartrain.core.model.side_effects import trace_without_side_effects
from geartrain.core.optim.shardability import check_optimizer_shardable
from geartrain.core.task.batch import Batch
from geartrain.core.task.deferred_init import DeferredInitModel
from geartrain.core.task.definition import Task
from geartrain.core.task.large_model import is_large_builtin
from geartrain.core.task.lazy_storage import lazily_loaded_parameters
from geartrain.core.task.loss import BatchLoss
from geartrain.core.task.parameter_watch import renormalized_embeddings
from geartrain.core.task.rng import fork_rng
from geartrain.strategies.model_parallel.execution.fsdp_sharding import TORCH_DTYPES, compute_dtypes
from geartrain.strategies.model_parallel.execution.pipeline_stages import StagePartition, verify_partition
from geartrain.strategies.model_parallel.execution.shard_optimizer import updates_gathered_tensors
from geartrain.strategies.model_parallel.layer_sharding.activation_splits import (
    ActivationSplit,
    ContextParallelSplit,
)
from geartrain.strategies.model_parallel.layer_sharding.planner import plan_splits
from geartrain.strategies.model_parallel.layout.stage_balance import balance_chunks

_VERIFICATION_BATCH_SIZE = 2
_MAX_PARAMETERS_FOR_CPU_VALIDATION = 200_000_000


def build_meta_model(task: Task, seed: int, device: torch.device) -> DeferredInitModel:
    """Build the task's model with meta parameters, and with its buffers on `device`."""
    deferred = DeferredInitModel(lambda: task.build_model(seed))
    for module in deferred.model.modules():
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
            setattr(module, name, buffer.to(device))
    return deferred


def check_optimizer_supports_sharding(optimizer: Optimizer, layout: ParallelLayout) -> None:
    """Raise `StrategyError` if `optimizer` needs whole tensors or the whole model, but `layout` splits them."""
    if updates_gathered_tensors(optimizer, layout):
        return
    if any(plan.optim_shard or plan.tensor or plan.expert for plan in layout.plans):
        check_optimizer_shardable(optimizer, "element", "a sharded layout")
    elif layout.pp > 1:
        check_optimizer_shardable(optimizer, "tensor", "this layout")
    else:
        check_optimizer_shardable(optimizer, "model", "this layout")


def validate_layout_before_launch(
    task: Task, layout: ParallelLayout, num_chunks: int, *, splits_optimizer: bool = True
) -> None:
    """Validate a parallel layout before the workers start, unless the model is too large for the CPU."""
    if is_large_builtin(task):
        return
    device = torch.device("cpu")
    deferred = build_meta_model(task, 0, device)
    if _count_parameters(deferred.model) > _MAX_PARAMETERS_FOR_CPU_VALIDATION:
        return
    if splits_optimizer:
        with lazily_loaded_parameters(deferred.model, deferred.loaders, device):
            check_optimizer_supports_sharding(task.build_optimizer(deferred.model), layout)
    analysis = ModelAnalysis(task, deferred, layout, num_chunks, device)
    analysis.verify_stages()


class ModelAnalysis:
    """The unsharded model on the meta device, with the call order of its blocks and their pipeline stages.

    Args:
        num_chunks: Number of model chunks, if the layout has no split points yet.

    Attributes:
        blocks: Module names of the blocks, the units of sharding and pipelining.
        trace: The order of the block calls on an example batch, and what each reads.
        layout: The layout, with split points.
        partition: None without pipeline parallelism.
        split_plan: The verified tensor, context and expert splits.

    Raises:
        StrategyError: If the layout does not fit the model.
    """

    def __init__(
        self, task: Task, deferred: DeferredInitModel, layout: ParallelLayout, num_chunks: int, device: torch.device
    ) -> None:
        self._task = task
        self._device = device
        self._param_dtype = TORCH_DTYPES[layout.precision.param_dtype]
        _check_task_supports_layout(task, layout)
        self.deferred = deferred
        model = deferred.model
        self.model = model
        self.blocks: list[str] = []
        for block in task.sharding_blocks(model):
            self.blocks += block.modules
        layout.check_overrides(self.blocks, dict(model.named_parameters()))
        if layout.world_size > layout.pp:
            reject_sparse_gradients(model, "this layout", include_tied=True)

        self._dtypes = compute_dtypes(model, layout)
        self._batch = task.example_batch(_VERIFICATION_BATCH_SIZE).to(device)
        cast_inputs = _CastInputsHook(self._param_dtype)
        if self._param_dtype:  # the hook stays for training
            model.register_forward_pre_hook(cast_inputs, with_kwargs=True)
        # No backward follows, so the trace saves no activations. It thus runs even if the model exceeds the device.
        drop_activations = saved_tensors_hooks(lambda _: None, _reject_backward_inside_loss_function)
        with lazily_loaded_parameters(model, deferred.loaders, device, self._dtypes), fork_rng(0), drop_activations:
            self.trace = trace_without_side_effects(model, self.blocks, self._example_batch_loss)

        if layout.pp > 1 and not layout.split_points:
            layout = replace(layout, split_points=self._split_by_parameter_count(num_chunks))
        self.layout = layout
        self.partition: StagePartition | None = None
        if layout.pp > 1:
            self._reject_parameter_updates_in_pipeline()
            self.partition = StagePartition(model, self.blocks, self.trace, layout.split_points)
        self._reject_in_place_parameter_updates()

        cast_inputs.dtype = None  # Splits are verified in full precision.
        self.split_plan = plan_splits(task, model, layout, device)
        cast_inputs.dtype = self._param_dtype
        self._reject_outside_use_of_block_internals()

    def compute_loss(self, model: nn.Module, batch: Batch, *, count_on_device: bool = False) -> BatchLoss:
        """Compute the task's loss on `batch`, under autocast if the layout uses 16-bit parameters."""
        if self._param_dtype not in (torch.bfloat16, torch.float16):
            return self._task.compute_loss(model, batch, count_on_device=count_on_device)
        with torch.autocast(self._device.type, self._param_dtype, cache_enabled=False):
            return self._task.compute_loss(model, batch, count_on_device=count_on_device)

    def _example_batch_loss(self) -> Tensor:
        return self.compute_loss(self.model, self._batch.map(torch.clone)).mean

    def stages_holding_tensor(self, name: str) -> list[int]:
        """Return the pipeline stages that hold a parameter or buffer."""
        if self.partition is None:
            return [0]
        return sorted({chunk % self.layout.pp for chunk in self.partition.chunks_of[name]})

    def named_state_tensors(self) -> list[tuple[str, Tensor]]:
        """Return the model's parameters, and those buffers that are persistent or change in training."""
        saved = {*self.model.state_dict(keep_vars=True), *self.trace.changed_buffers}
        buffers = [(name, buffer) for name, buffer in self.model.named_buffers() if name in saved]
        return [*self.model.named_parameters(), *buffers]

    def verify_stages(self) -> None:
        """Raise `StrategyError` unless the pipeline stages reproduce the unsplit model."""
        if self.partition is None:
            return
        dtype = self._task.autocast or self._param_dtype or next(self.model.parameters()).dtype
        zero_bubble = self.layout.schedule == "zero_bubble"
        # A backward pass needs the activations of all stages at once, which can be larger than the weights.
        skips_backward = is_large_builtin(self._task, self.model) and not zero_bubble
        with (
            lazily_loaded_parameters(self.model, self.deferred.loaders, self._device, self._dtypes),
            _save_activations_on_cpu(self.model, self._device),
            torch.set_grad_enabled(not skips_backward),
        ):
            verify_partition(
                self.model, self.partition, self._example_batch_loss, self._device, dtype, zero_bubble=zero_bubble
            )

    def _reject_parameter_updates_in_pipeline(self) -> None:
        names = sorted(self.trace.changed_parameters - renormalized_embeddings(self.model))
        if names:
            raise StrategyError(
                f"the forward pass modifies {names[0]} in step 0, but a pipeline runs it for every stage and "
                "micro-batch.\n  move the update to Task(after_step=...), which works under ddp and fsdp"
            )

    def _reject_in_place_parameter_updates(self) -> None:
        for name in sorted(self.trace.changed_parameters):
            plan = self.layout.plan_for(name)
            if plan.optim_shard or plan.cpu_offload or self._param_dtype or len(self.stages_holding_tensor(name)) > 1:
                raise StrategyError(
                    f"the forward pass modifies {name} in place, as Embedding(max_norm=...) does, but under this "
                    "layout it sees only a copy.\n  move the update to Task(after_step=...), compute a modified tensor "
                    "instead, or use an unsharded layout"
                )

    def _reject_outside_use_of_block_internals(self) -> None:
        """Raise `StrategyError` if a block with its own sharding has weights or inner activations used outside it.

        Such uses bypass the collectives at the block's boundary, which gives the right loss but wrong gradients.
        """
        for name in sorted(self.trace.params_used_between_blocks):
            if self.layout.plan_for(name).tensor != self.layout.default.tensor:
                raise StrategyError(f"{name} is also used outside its block.\n  give it the default tensor axes")
        leaking = set()
        for dependency in self.trace.loss_dependencies:
            if isinstance(dependency, ActivationRef) and dependency.is_internal:
                leaking.add(self.trace.calls[dependency.position].name)
        for split in self.split_plan.splits:
            redistributes = isinstance(split, ActivationSplit) and not isinstance(split, ContextParallelSplit)
            if redistributes and split.module in leaking:
                raise StrategyError(
                    f"the loss uses a tensor that {split.module} does not return, e.g. an auxiliary loss.\n"
                    "  give that block sequence_parallel=false and the default tensor axes"
                )

    def _split_by_parameter_count(self, num_chunks: int) -> tuple[str, ...]:
        """Return pipeline split points that balance the parameter counts, for models whose compute time is unknown."""
        sizes = {}
        for call in self.trace.calls:
            size = _count_parameters(self.model.get_submodule(call.name))
            if size:
                sizes[call.name] = size
        names = list(sizes)
        blocks_per_chunk = balance_chunks(list(sizes.values()), num_chunks)
        return tuple(names[start] for start in accumulate(blocks_per_chunk[:-1]))


def _save_activations_on_cpu(model: nn.Module, device: torch.device) -> AbstractContextManager[Any]:
    """Like PyTorch's `save_on_cpu`, which would also copy every weight, and so gather the model in host memory."""
    if device.type == "cpu":
        return nullcontext()
    weights = WeakSet(parameter.untyped_storage() for parameter in model.parameters())

    def pack(tensor: Tensor) -> tuple[torch.device, Tensor]:
        if any(storage in weights for storage in tensor_storages_in(tensor)):
            return tensor.device, tensor
        return tensor.device, tensor.cpu()

    def unpack(packed: tuple[torch.device, Tensor]) -> Tensor:
        original_device, tensor = packed
        return tensor.to(original_device)

    return saved_tensors_hooks(pack, unpack)


def _count_parameters(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


class _CastInputsHook:
    """A forward pre-hook that casts floating-point inputs to `dtype`. It does nothing while that is None."""

    def __init__(self, dtype: torch.dtype | None) -> None:
        self.dtype = dtype

    def __call__(self, module: nn.Module, args: Any, kwargs: Any) -> Any:
        return map_tensors((args, kwargs), self._cast)

    def _cast(self, tensor: Tensor) -> Tensor:
        if tensor.is_floating_point():
            return tensor.to(dtype=self.dtype)
        return tensor


def _reject_backward_inside_loss_function(_: None) -> NoReturn:
    raise StrategyError("the loss function computes gradients itself, which a sharded model cannot do.\n  use ddp")


def _check_task_supports_layout(task: Task, layout: ParallelLayout) -> None:
    if layout.precision.param_dtype == "fp16" and task.autocast != torch.float16:
        raise StrategyError("param_dtype=fp16 needs loss scaling.\n  give Task(autocast=torch.float16), or use bf16")
    recomputes = layout.pp > 1 and any(plan.activation_checkpoint != "none" for plan in layout.plans)
    if task.sync_batch_norm and (recomputes or layout.rank_order):
        raise StrategyError(
            "sync_batch_norm does not support rank_order, or activation checkpointing in a pipeline.\n"
            "  leave out one of them"
        )
