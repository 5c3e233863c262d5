"""Groups a model's parameters into FSDP units, loads this rank's shards and applies `fully_shard`.

`assign_fsdp_units` makes each large block a unit, and puts the remaining parameters in the unit of the root module.
`ShardedModel` shards the units. `fully_shard` then runs the all-gathers and reduce-scatters from its own hooks, and the
worker only calls `begin_microbatch`, `forward` and `finish_gradient_reduction`.

The options of a block's `BlockPlan` select the ZeRO stage:

    optim_shard     stage 1    the optimizer state and master weights are sharded; `fully_shard` gets these axes
    grad_shard      stage 2    gradients are reduce-scattered after every micro-batch, not only after the last
    param_shard     stage 3    gathered parameters are freed after each use, not only at the end of the step
"""

from __future__ import annotations

import zlib
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed import fsdp
from torch.distributed.tensor import DTensor

from geartrain.common.errors import StrategyError
from geartrain.common.tensor_trees import map_tensors, tensors_in
from geartrain.common.torch_compat.modules import (
    is_view,
    reduce_missing_grads_as_zeros,
    run_fsdp_post_backward,
)
from geartrain.core.layout import BlockPlan, MeshAxes, ParallelLayout, exclude_axes
from geartrain.core.model.analysis.block_tracer import BlockCall, ForwardTrace
from geartrain.core.model.analysis.model_blocks import find_blocks_without_tracing
from geartrain.core.options.choices import FloatDtype
from geartrain.core.task.lazy_storage import ParameterReplacer, WeightLoader
from geartrain.core.task.parameter_watch import ParameterSlot, watch_gathered_parameters
from geartrain.core.task.resident_memory import FreedMemoryCounter, tensors_outside_heap
from geartrain.strategies.model_parallel.execution.bucketed_reducer import BucketedGradReducer
from geartrain.strategies.model_parallel.execution.fsdp_collectives import (
    FSDPUnitAllGather,
    FSDPUnitReduceScatter,
    GradientReductionQueue,
    ReplicatedGradReducer,
)
from geartrain.strategies.model_parallel.execution.mesh_collectives import MeshAxisCollective
from geartrain.strategies.model_parallel.execution.mesh_groups import MeshProcessGroups
from geartrain.strategies.model_parallel.execution.offloading import OffloadCopyScheduler
from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import uneven_chunk
from geartrain.strategies.model_parallel.layout.fsdp_units import enclosing_module, fsdp_unit_modules

TORCH_DTYPES: Mapping[FloatDtype | None, torch.dtype | None] = {
    None: None,
    "fp32": torch.float32,
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
}


class ModelWithLoss(nn.Module):
    """Root module for FSDP whose forward runs the user's loss function, so that any use of the model is inside it."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, function: Callable[..., Any], *args: Tensor) -> Any:
        return function(*args)


@dataclass
class FSDPUnit:
    """An FSDP unit: parameters that are all-gathered together, and whose gradients are reduced together.

    Attributes:
        module: Name of the module that `fully_shard` is applied to, or "" for the root. None marks parameters that it
            cannot take. Every rank keeps those whole, and all-reduces their gradients.
        plan: The plan, with the sharding axes that apply to these parameters.
        model_parallel_axes: Axes of tensor or expert parallelism.
        replica_axes: Axes along which ranks hold the same shard, as in HSDP. Gradients are all-reduced over them.
        traced_block_call: The call of `module`, if it is a block.
        parameter_names: Names of the parameters.
    """

    module: str | None
    plan: BlockPlan
    model_parallel_axes: MeshAxes
    replica_axes: MeshAxes
    traced_block_call: BlockCall | None = None
    parameter_names: list[str] = field(default_factory=list)


def compute_dtypes(model: nn.Module, layout: ParallelLayout) -> dict[str, torch.dtype]:
    """Return the compute dtype of each parameter that mixed precision casts, by name.

    Scalars are left out, and so is batch norm, which must keep the dtype of its running statistics.
    """
    dtype = TORCH_DTYPES[layout.precision.param_dtype]
    if dtype is None:
        return {}
    dtypes = {}
    for name, parameter in model.named_parameters():
        is_batch_norm = hasattr(model.get_submodule(name.rpartition(".")[0]), "running_mean")
        if parameter.is_floating_point() and parameter.dim() > 0 and not is_batch_norm:
            dtypes[name] = dtype
    return dtypes


def assign_fsdp_units(
    model: nn.Module, trace: ForwardTrace, layout: ParallelLayout, experts: Mapping[str, MeshAxes], unsynced: MeshAxes
) -> list[FSDPUnit]:
    """Group all parameters into FSDP units: first those outside any block, then the others in execution order.

    Args:
        experts: Axes that shard experts, embedding tables and sliced weights, by parameter name.
        unsynced: Axes over which gradients are not summed.
    """
    blocks = {call.name for call in trace.calls}
    unit_blocks = _blocks_usable_as_fsdp_units(model, trace, layout)
    cast_dtypes = compute_dtypes(model, layout)
    # `fully_shard` needs one mesh and one gradient dtype per module. The module's first parameter decides both.
    mesh_by_module: dict[str, tuple[MeshAxes, MeshAxes]] = {}
    dtype_by_module: dict[str, torch.dtype] = {}

    def owning_module(name: str) -> str:
        if name in experts:  # they are sharded over other axes than the rest of their block
            return name.rpartition(".")[0]
        override = layout.submodule_with_sharding_override(name, enclosing_module(name, blocks))
        return override or enclosing_module(name, unit_blocks)

    def can_join(module: str, name: str, parameter: Tensor, mesh_axes: tuple[MeshAxes, MeshAxes]) -> bool:
        if parameter.dim() == 0:
            return False  # there is no dimension to shard
        if cast_dtypes and name not in cast_dtypes:
            return False  # `fully_shard` would cast it with the rest of the unit
        if module and name in trace.params_used_outside_block:
            return False  # it would be read while the unit is not gathered
        if mesh_by_module.setdefault(module, mesh_axes) != mesh_axes:
            return False
        return not parameter.requires_grad or dtype_by_module.setdefault(module, parameter.dtype) == parameter.dtype

    units: dict[object, FSDPUnit] = {}
    for name, parameter in model.named_parameters():
        plan = layout.plan_for(name)
        expert_axes = experts.get(name, ())
        model_parallel_axes = expert_axes or plan.tensor
        # An expert's gradient already covers the tokens of all ranks along its axes.
        reduce_axes = exclude_axes(layout.replica_axes(plan), (*expert_axes, *unsynced))
        mesh_axes = (model_parallel_axes, reduce_axes)

        owner = owning_module(name)
        module: str | None = owner
        if not can_join(owner, name, parameter, mesh_axes):
            module = None
            plan = BlockPlan()
        if (module, mesh_axes) not in units:
            plan = _restrict_sharding_to_axes(plan, reduce_axes, pipelined=layout.pp > 1)
            units[module, mesh_axes] = FSDPUnit(
                module=module,
                plan=plan,
                model_parallel_axes=model_parallel_axes,
                replica_axes=exclude_axes(reduce_axes, plan.optim_shard),
                traced_block_call=unit_blocks.get(module or ""),
            )
        units[module, mesh_axes].parameter_names.append(name)

    positions = {name: position for position, name in enumerate(unit_blocks)}

    def execution_position(unit: FSDPUnit) -> int:
        return positions.get(enclosing_module(unit.module or "", unit_blocks), -1)

    return sorted(units.values(), key=execution_position)


def _blocks_usable_as_fsdp_units(model: nn.Module, trace: ForwardTrace, layout: ParallelLayout) -> dict[str, BlockCall]:
    """Return the calls of the blocks that become FSDP units, by name and in execution order.

    Such a block is large enough, runs once, does not write to its input, and is the only user of its parameters.
    """
    num_calls = Counter(call.name for call in trace.calls)
    shapes = {name: parameter.shape for name, parameter in model.named_parameters()}
    large = set(fsdp_unit_modules(find_blocks_without_tracing(model, list(num_calls)), shapes, layout))
    used_elsewhere = {enclosing_module(name, num_calls) for name in trace.params_used_outside_block}
    candidates = large - used_elsewhere
    usable = {}
    for call in trace.calls:
        if call.name in candidates and num_calls[call.name] == 1 and not call.mutates_input:
            usable[call.name] = call
    return usable


def _restrict_sharding_to_axes(plan: BlockPlan, axes: MeshAxes, *, pipelined: bool) -> BlockPlan:
    """Return `plan` with its sharding limited to the mesh axes `axes`.

    If `pipelined`, only the optimizer state is sharded, because parameters and gradients stay whole across
    micro-batches.
    """

    def restrict(sharding: MeshAxes) -> MeshAxes:
        return tuple(axis for axis in sharding if axis in axes)

    optim_shard = restrict(plan.optim_shard)
    if pipelined:
        return replace(plan, param_shard=(), grad_shard=(), optim_shard=optim_shard)
    return replace(
        plan, param_shard=restrict(plan.param_shard), grad_shard=restrict(plan.grad_shard), optim_shard=optim_shard
    )


@dataclass(frozen=True, eq=False)
class _FSDPBlock:
    """A block that is an FSDP unit. `module` is its `FSDPModule`."""

    module: Any
    call: BlockCall
    plan: BlockPlan


class ShardedModel:
    """This rank's shards of a model, and the collectives that reduce their gradients across ranks.

    Args:
        root: Holds the model, with meta parameters. They are loaded and sharded one unit at a time.
        replacer: Reads and replaces the model's parameters by name.
        units: The units of all pipeline stages.
        loaders: Loaders of the parameters of this rank's stage.

    Attributes:
        parameters: The master weights of this rank's stage, by their original names. Sharded ones are DTensors.
        split_names: Those that tensor or expert parallelism splits.
        order_checksum: Identifies the order in which units have been reduced so far. It must be equal on all ranks.
    """

    def __init__(
        self,
        root: ModelWithLoss,
        replacer: ParameterReplacer,
        mesh: MeshProcessGroups,
        units: Sequence[FSDPUnit],
        loaders: Mapping[str, WeightLoader],
    ) -> None:
        self._root: Any = root
        self._replacer = replacer
        self._mesh = mesh
        self._param_dtype = TORCH_DTYPES[mesh.layout.precision.param_dtype]
        self._queue = GradientReductionQueue(mesh, TORCH_DTYPES[mesh.layout.precision.reduce_dtype])
        self._fsdp_modules: list[tuple[Any, FSDPUnit]] = []
        self._gathers: list[FSDPUnitAllGather] = []
        self._used: set[Tensor] = set()  # parameters that got a gradient on this rank in the current step
        self._transfers: OffloadCopyScheduler | None = None
        if any(unit.plan.cpu_offload for unit in units):
            self._transfers = OffloadCopyScheduler(mesh.ctx)
        self.order_checksum = 0
        self._freed = FreedMemoryCounter()
        # At this point, only tensor and expert parallelism have created DTensors.
        self.split_names = {name for name in loaders if isinstance(replacer[name], DTensor)}

        with tensors_outside_heap():
            for unit in sorted(units, key=self._loading_order):
                held_names = [name for name in unit.parameter_names if name in loaders]
                self._load_and_shard_unit(replace(unit, parameter_names=held_names), loaders)
        # The units need a common root, which coordinates their prefetching, even if it has no parameters of its own.
        if self._fsdp_modules and not isinstance(root, fsdp.FSDPModule):
            _, any_unit = self._fsdp_modules[0]
            any_mesh = mesh.device_mesh(any_unit.plan.optim_shard)
            fsdp.fully_shard(root, mesh=any_mesh, ignored_params=set(root.parameters()))

        self.parameters = {name: replacer[name] for name in replacer.aliases if name in loaders}
        for unit in units:
            # FSDP reports which of its parameters were used. The others need a hook.
            if not self._uses_fsdp(unit):
                for parameter in self._trained_parameters(unit):
                    parameter.register_hook(partial(self._mark_parameter_used, parameter))
        self._replicated = self._build_replicated_grad_reducer(units)

        blocks = self._fsdp_blocks(units)
        self._set_prefetch(blocks)
        self._call_order = _BlockOrderEnforcer(blocks, mesh)

    def _loading_order(self, unit: FSDPUnit) -> tuple[int, int]:
        if self._uses_fsdp(unit):  # `fully_shard` must see a module before its parents, whose names are shorter
            return 1, -len(unit.module or "")
        # A weight exists twice while it is loaded, so the largest come while there is most room.
        return 0, -max(self._replacer[name].numel() for name in unit.parameter_names)

    def _uses_fsdp(self, unit: FSDPUnit) -> bool:
        """Return whether a unit needs `fully_shard`, which also implements offloading and mixed precision."""
        if unit.module is None:
            return False
        return bool(unit.plan.optim_shard) or unit.plan.cpu_offload or self._param_dtype is not None

    def _fsdp_blocks(self, units: Sequence[FSDPUnit]) -> list[_FSDPBlock]:
        """Return this stage's blocks that `fully_shard` manages, in execution order."""
        modules = {unit.module: module for module, unit in self._fsdp_modules}
        blocks = []
        for unit in units:
            if unit.traced_block_call is not None and unit.module in modules:
                blocks.append(_FSDPBlock(modules[unit.module], unit.traced_block_call, unit.plan))
        return blocks

    def _load_and_shard_unit(self, unit: FSDPUnit, loaders: Mapping[str, WeightLoader]) -> None:
        """Load a unit's whole weights onto the device, and keep only this rank's shards."""
        if not self._uses_fsdp(unit):
            for name in unit.parameter_names:
                self._load_parameter_shard(name, loaders[name](), None)
            return
        # These create process groups, so every stage gets here for every unit.
        shard_mesh, split_mesh = self._mesh.fsdp_and_model_parallel_meshes(
            unit.plan.optim_shard, unit.model_parallel_axes
        )
        gather = FSDPUnitAllGather(self._mesh, unit.plan)
        reduce = FSDPUnitReduceScatter(self._mesh, unit.plan, unit.replica_axes, self._queue)
        if not unit.parameter_names:
            return

        for name in unit.parameter_names:
            if self._replacer[name].requires_grad and self._replacer[name].numel() == 0:
                raise StrategyError(f"FSDP cannot train {name}, which has no elements.\n  make it a buffer, or use ddp")
            self._load_parameter_shard(name, loaders[name](), split_mesh)
        module = self._fully_shard(unit, shard_mesh)
        reduce.parameters = [self._replacer[name] for name in unit.parameter_names]
        module.set_custom_all_gather(gather)
        module.set_custom_reduce_scatter(reduce)
        # A parameter may get a gradient on some ranks only, but all must contribute to the same buffer.
        reduce_missing_grads_as_zeros(module, partial(self._before_unit_reduction, unit))
        if self._transfers and unit.plan.cpu_offload:
            self._transfers.prefetch_parameters(module, is_sharded=bool(unit.plan.optim_shard))
        if unit.module:  # the root's parameters are gathered before the loss function starts
            slots = [ParameterSlot.find(self._root.model, name) for name in unit.parameter_names]
            module.register_forward_pre_hook(watch_gathered_parameters(slots))
        self._fsdp_modules.append((module, unit))
        self._gathers.append(gather)

    def _load_parameter_shard(self, name: str, full: Tensor, split_mesh: Any) -> None:
        """Replace a meta parameter by its value, or by this rank's part of it under tensor or expert parallelism."""
        self._freed.add(full.nbytes)  # the caller drops it once it has been copied
        meta: Any = self._replacer[name]
        device = self._mesh.ctx.device
        if not isinstance(meta, DTensor):
            self._replacer[name] = full.to(device, copy=True, memory_format=torch.contiguous_format)
            return
        placement: Any = meta.placements[0]
        part = uneven_chunk(full, placement.dim, meta.device_mesh.size(), meta.device_mesh.get_local_rank())
        part = part.to(device, copy=True, memory_format=torch.contiguous_format)
        # `fully_shard` requires that this mesh and its own are slices of one parent, as `split_mesh` is.
        mesh = split_mesh or meta.device_mesh
        self._replacer[name] = DTensor.from_local(part, mesh, meta.placements, shape=meta.shape, stride=meta.stride())

    def _fully_shard(self, unit: FSDPUnit, mesh: Any) -> Any:
        """Apply `fully_shard` to exactly the parameters of `unit`, and return the resulting `FSDPModule`."""
        plan = unit.plan
        own_parameters = {self._replacer[name] for name in unit.parameter_names}
        if unit.module:
            module = self._root.model.get_submodule(unit.module)
            reshard_after_forward = plan.reshard_after_forward and self._frees_parameters_between_uses(plan)
        else:
            module = self._root
            reshard_after_forward = False  # backward starts as soon as the root's forward ends

        # Under mixed precision, gradients accumulate in the dtype of the master weights. The `reduce_dtype` of the
        # layout applies only while `FSDPUnitReduceScatter` sends them.
        master_dtype = None
        trainable = [parameter for parameter in own_parameters if parameter.requires_grad]
        if self._param_dtype is not None and trainable:
            master_dtype = trainable[0].dtype
        # `ModelAnalysis` casts the model's inputs, and runs it under autocast.
        mp_policy = fsdp.MixedPrecisionPolicy(self._param_dtype, master_dtype, cast_forward_inputs=False)
        offload_policy = fsdp.OffloadPolicy()
        if plan.cpu_offload and self._mesh.ctx.has_own_gpu:
            offload_policy = fsdp.CPUOffloadPolicy()

        module.register_forward_hook(_clone_view_outputs)  # registered first, so that it runs before FSDP's hook
        fsdp.fully_shard(
            module,
            mesh=mesh,
            reshard_after_forward=reshard_after_forward,
            mp_policy=mp_policy,
            offload_policy=offload_policy,
            ignored_params=set(module.parameters()) - own_parameters,
        )
        module.set_gradient_divide_factor(1.0)  # losses are weighted, so gradients are summed
        module.set_force_sum_reduction_for_comms(True)
        # `fully_shard` has created new parameters. Assigning them again restores the user's attributes on them.
        for name in unit.parameter_names:
            self._replacer[name] = self._replacer[name]
        return module

    def _frees_parameters_between_uses(self, plan: BlockPlan) -> bool:
        """Return whether an FSDP unit's gathered parameters are freed between uses within a step."""
        if plan.param_shard:
            return True
        # An offloaded unit without shards is copied to the device for each use, unless a pipeline keeps it there.
        return plan.cpu_offload and not plan.optim_shard and self._mesh.layout.pp == 1

    def _trained_parameters(self, unit: FSDPUnit) -> list[nn.Parameter]:
        held = [self.parameters[name] for name in unit.parameter_names if name in self.parameters]
        return [parameter for parameter in held if parameter.requires_grad]

    def _build_replicated_grad_reducer(self, units: Sequence[FSDPUnit]) -> BucketedGradReducer | ReplicatedGradReducer:
        """Return what all-reduces the gradients of the parameters that are not sharded."""
        if self._mesh.layout.is_unsharded and units[0].replica_axes:
            trained = {name: parameter for name, parameter in self.parameters.items() if parameter.requires_grad}
            all_reduce = MeshAxisCollective(self._mesh, "all_reduce", units[0].replica_axes, "buckets")
            return BucketedGradReducer(trained, all_reduce, self._queue)
        # Other layouts are chosen to save memory, so they reduce each unit's gradients without a persistent buffer.
        reducer = ReplicatedGradReducer(self._queue)
        for unit in units:
            if not unit.replica_axes or unit.plan.optim_shard:
                continue
            # This creates process groups, so every stage gets here for every unit.
            all_reduce = MeshAxisCollective(self._mesh, "all_reduce", unit.replica_axes, "buckets")
            parameters = self._trained_parameters(unit)
            if parameters:
                reducer.add_bucket(parameters, all_reduce, overlap=bool(unit.module))
        return reducer

    def _mark_parameter_used(self, parameter: Tensor, gradient: Tensor | None) -> None:
        if gradient is not None:
            self._used.add(parameter)

    def _before_unit_reduction(self, unit: FSDPUnit, used: Sequence[Tensor]) -> None:
        """Called just before FSDP reduces a unit's gradients, with the parameters that have one on this rank."""
        self._used.update(used)
        if self._transfers and unit.plan.cpu_offload:
            accumulates = bool(unit.plan.grad_shard) and self._mesh.layout.num_microbatches > 1
            self._transfers.simulate_gradient_copy_time(used, accumulates=accumulates)
        self.order_checksum = zlib.crc32(str(unit.module).encode(), self.order_checksum)

    def _set_prefetch(self, blocks: Sequence[_FSDPBlock]) -> None:
        """Make each block start the all-gathers of the next few, so that they overlap with its compute."""
        # A block that is only cast for mixed precision has nothing to fetch.
        modules = [block.module for block in blocks if block.plan.optim_shard or block.plan.cpu_offload]
        if not modules:
            return
        depth = self._mesh.layout.overlap.prefetch
        modules[-1].set_reshard_after_forward(False, recurse=False)  # backward needs it at once
        self._root.set_modules_to_forward_prefetch(modules[:depth])
        for position, module in enumerate(modules):
            following = modules[position + 1 : position + 1 + depth]
            preceding = modules[max(0, position - depth) : position]
            module.set_modules_to_forward_prefetch(following)
            module.set_modules_to_backward_prefetch(preceding[::-1])

    def begin_microbatch(self, *, is_last: bool) -> None:
        """Configure how the next backward pass reduces and reshards. `is_last` marks the last one of the step."""
        self._queue.is_last_backward = is_last
        if self._fsdp_modules:
            # After a "last" backward, FSDP waits for its reductions and resets its state. A pipeline has other
            # micro-batches in flight until the end of the step.
            self._root.set_is_last_backward(is_last or self._mesh.layout.pp == 1)
        for module, unit in self._fsdp_modules:
            # Without `grad_shard`, unsharded gradients accumulate locally and are reduced once, as with `no_sync`.
            module.set_requires_gradient_sync(is_last or bool(unit.plan.grad_shard), recurse=False)
            module.set_reshard_after_backward(is_last or self._frees_parameters_between_uses(unit.plan), recurse=False)

    def forward(self, loss: Callable[[], Tensor]) -> Tensor:
        """Run the loss function under the FSDP root module, which all-gathers parameters as they are needed."""
        result: Tensor = self._root(partial(self._call_order.run, loss))
        return result

    def finish_gradient_reduction(self) -> set[Tensor]:
        """Wait until all gradients are reduced, and return the parameters that got a gradient on this rank."""
        if not self._queue.is_last_backward:  # a pipeline, which has not reduced anything yet
            self.begin_microbatch(is_last=True)
            if self._fsdp_modules:
                run_fsdp_post_backward(self._root)
        self._replicated.wait()
        self._queue.wait()
        if self._transfers:
            self._transfers.wait_for_gradients()
        for gather in self._gathers:
            gather.end_step()
        used = self._used
        self._used = set()
        return used

    def close(self) -> None:
        """Stop background communication."""
        self._queue.close()
        if self._transfers:
            self._transfers.close()
        self._mesh.close()


def _clone_view_outputs(module: nn.Module, args: Any, output: Any) -> Any:
    """Copy outputs that are views: modifying one in place would drop the hook that gathers parameters for backward."""
    if not any(tensor.requires_grad and is_view(tensor) for tensor in tensors_in(output)):
        return None
    return map_tensors(output, _clone_if_view)


def _clone_if_view(tensor: Tensor) -> Tensor:
    return tensor.clone() if is_view(tensor) else tensor


class _BlockOrderEnforcer:
    """Keeps the collectives of all ranks aligned when some of them skip a block, as with LayerDrop.

    A skipped block is still gathered and reduced in its turn. FSDP's hooks run around a stand-in for its forward,
    whose output is zero. That zero is added to the loss, so that backward reaches the block's hooks too.
    """

    def __init__(self, blocks: Sequence[_FSDPBlock], mesh: MeshProcessGroups) -> None:
        self._blocks = blocks
        self._device = mesh.ctx.device
        self._layout = mesh.layout
        self._remaining: deque[_FSDPBlock] | None = None  # the blocks still to come, or None outside `run`
        self._zeros: list[Tensor] = []
        for block in blocks:
            # Prepended, so that skipped blocks are gathered before FSDP gathers this one.
            block.module.register_forward_pre_hook(partial(self._before_block, block), prepend=True)
            block.module.skip_forward = partial(self._stand_in_forward, block.call)
            fsdp.register_fsdp_forward_method(block.module, "skip_forward")

    def run(self, loss: Callable[[], Tensor]) -> Tensor:
        """Return `loss()`, also issuing the FSDP collectives of the blocks that its forward pass skips."""
        self._remaining = deque(self._blocks)
        try:
            value = loss()
            self._skip_blocks_before(None)
            return sum(self._zeros, value)
        finally:
            self._remaining = None
            self._zeros = []

    def _before_block(self, block: _FSDPBlock, module: nn.Module, args: Any) -> None:
        if self._remaining is None:
            return  # recomputation, or a pipeline, which checks the order itself
        if block not in self._remaining:
            raise StrategyError(
                f"the block {block.call.name} ran again or out of order compared with the first batch, so ranks would "
                "gather different parameters.\n  move the varying control flow into one block, or use ddp"
            )
        self._skip_blocks_before(block)

    def _skip_blocks_before(self, target: _FSDPBlock | None) -> None:
        """Run the stand-ins of the blocks that should have come before `target`, or of all remaining ones if None."""
        while self._remaining:
            block = self._remaining.popleft()
            if block is target:
                return
            name = block.call.name
            if self._layout.plan_for(name).weight_slices > 1:
                raise StrategyError(
                    f"this rank skipped {name}, whose weights all ranks gather together.\n  give weight_slices=1"
                )
            # FSDP hooks the input and the output only if they require gradients, so these must match the real ones.
            zero = self._zero_tensor(block.call.input_requires_grad)
            self._zeros.append(block.module.skip_forward(zero))

    def _stand_in_forward(self, call: BlockCall, zero: Tensor) -> Tensor:
        output_requires_grad = any(tensor.requires_grad for tensor in tensors_in(call.output))
        return zero + self._zero_tensor(output_requires_grad)

    def _zero_tensor(self, requires_grad: bool) -> Tensor:
        return torch.zeros((), device=self._device, requires_grad=requires_grad)
