"""Groups a model's parameters into FSDP units, loads this rank's shards and applies `fully_shard`."""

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
from geartrain.common.torch_compat.modules import (
    is_view,
    reduce_missing_grads_as_zeros,
    run_fsdp_post_backward,
)
from geartrain.distributed.parallel.layer_sharding.autograd_collectives import uneven_chunk
from geartrain.distributed.parallel.layout.bucketed_reducer import BucketedGradReducer
from geartrain.distributed.parallel.layout.fsdp_collectives import (
    FSDPUnitAllGather,
    FSDPUnitReduceScatter,
    GradientReductionQueue,
    ReplicatedGradReducer,
)
from geartrain.distributed.parallel.layout.lazy_storage import ParameterReplacer, WeightLoader
from geartrain.distributed.parallel.layout.mesh_collectives import MeshAxisCollective
from geartrain.distributed.parallel.layout.mesh_groups import MeshProcessGroups
from geartrain.distributed.parallel.layout.offloading import OffloadCopyScheduler
from geartrain.perf.capture.block_tracer import BlockCall, ForwardTrace
from geartrain.perf.capture.memory_tracker import map_tensors, tensors_in
from geartrain.perf.capture.model_blocks import find_blocks_without_tracing
from geartrain.perf.graph.fsdp_units import enclosing_module, fsdp_unit_modules
from geartrain.perf.layout import BlockPlan, FloatDtype, MeshAxes, ParallelLayout, exclude_axes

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
        module: The module that `fully_shard` is applied to: "" for the root, None for parameters that it cannot take.
        plan: The plan, with the sharding axes that apply to these parameters.
        model_parallel_axes: Axes of tensor or expert parallelism.
        replica_axes: Axes over which the gradient shards are all-reduced.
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
    return {
        name: dtype
        for name, parameter in model.named_parameters()
        if dtype and parameter.dim() and not hasattr(model.get_submodule(name.rpartition(".")[0]), "running_mean")
        if parameter.is_floating_point()
    }


def assign_fsdp_units(
    model: nn.Module, trace: ForwardTrace, layout: ParallelLayout, experts: Mapping[str, MeshAxes], unsynced: MeshAxes
) -> list[FSDPUnit]:
    """Group all parameters into FSDP units: first those outside any block, then the others in execution order.

    Args:
        experts: Axes that shard experts, embedding tables and sliced weights, by parameter name.
        unsynced: Axes over which gradients are not summed.
    """
    calls = _blocks_usable_as_fsdp_units(model, trace, layout)
    cast = compute_dtypes(model, layout)
    blocks = {call.name for call in trace.calls}
    units = dict[object, FSDPUnit]()
    kinds = dict[tuple[str | None, str], object]()
    for name, parameter in model.named_parameters():
        submodule = layout.submodule_with_sharding_override(name, enclosing_module(name, blocks))
        module: str | None = name.rpartition(".")[0] if name in experts else submodule or enclosing_module(name, calls)
        plan = layout.plan_for(name)
        expert_axes = experts.get(name, ())
        split = expert_axes or plan.tensor
        summed = exclude_axes(layout.replica_axes(plan), (*expert_axes, *unsynced))
        # `fully_shard` takes no scalars, and needs one mesh and one gradient dtype per unit.
        if (
            not parameter.dim()
            or (cast and name not in cast)
            or (module and name in trace.params_used_outside_block)
            or kinds.setdefault((module, "mesh"), (split, summed)) != (split, summed)
            or (parameter.requires_grad and kinds.setdefault((module, "dtype"), parameter.dtype) != parameter.dtype)
        ):
            module = None
            plan = BlockPlan()
        plan = _restrict_sharding_to_axes(plan, summed, pipelined=layout.pp > 1)
        unit = FSDPUnit(module, plan, split, exclude_axes(summed, plan.optim_shard), calls.get(module or ""))
        units.setdefault((module, split, summed), unit).parameter_names.append(name)
    order = {name: position for position, name in enumerate(calls)}
    return sorted(units.values(), key=lambda unit: order.get(enclosing_module(unit.module or "", calls), -1))


def _blocks_usable_as_fsdp_units(model: nn.Module, trace: ForwardTrace, layout: ParallelLayout) -> dict[str, BlockCall]:
    """Return the blocks that can be FSDP units: they run once, and their parameters are used nowhere else."""
    counts = Counter(call.name for call in trace.calls)
    shapes = {name: parameter.shape for name, parameter in model.named_parameters()}
    large = set(fsdp_unit_modules(find_blocks_without_tracing(model, list(counts)), shapes, layout))
    large -= {enclosing_module(name, counts) for name in trace.params_used_outside_block}
    return {c.name: c for c in trace.calls if c.name in large and counts[c.name] == 1 and not c.mutates_input}


def _restrict_sharding_to_axes(plan: BlockPlan, axes: MeshAxes, *, pipelined: bool) -> BlockPlan:
    """Return `plan` with its sharding limited to the mesh axes `axes`.

    If `pipelined`, only the optimizer state is sharded, because parameters and gradients stay whole across
    micro-batches.
    """
    return replace(
        plan,
        param_shard=tuple(axis for axis in plan.param_shard if axis in axes and not pipelined),
        grad_shard=tuple(axis for axis in plan.grad_shard if axis in axes and not pipelined),
        optim_shard=tuple(axis for axis in plan.optim_shard if axis in axes),
    )


class ShardedModel:
    """This rank's shards of a model, and the collectives that reduce their gradients across ranks.

    Args:
        root: Holds the model, with meta parameters. They are loaded and sharded one unit at a time.
        units: The units of all pipeline stages.
        loaders: Loaders of the parameters of this rank's stage.

    Attributes:
        parameters: The master weights of this rank's stage, by their original names.
        split_names: Those that tensor or expert parallelism splits.
        order_checksum: Identifies the order in which units have been reduced.
    """

    def __init__(
        self,
        root: ModelWithLoss,
        slots: ParameterReplacer,
        mesh: MeshProcessGroups,
        units: Sequence[FSDPUnit],
        loaders: Mapping[str, WeightLoader],
    ) -> None:
        self._root: Any = root
        self._slots = slots
        self._mesh = mesh
        self._param_dtype = TORCH_DTYPES[mesh.layout.precision.param_dtype]
        self._queue = GradientReductionQueue(mesh, TORCH_DTYPES[mesh.layout.precision.reduce_dtype])
        self._sharded: list[tuple[Any, FSDPUnit]] = []
        self._gathers: list[FSDPUnitAllGather] = []
        self._used = set[Tensor]()
        self._transfers = OffloadCopyScheduler(mesh.ctx) if any(unit.plan.cpu_offload for unit in units) else None
        self.order_checksum = 0
        self.split_names = {name for name in loaders if isinstance(slots[name], DTensor)}
        for unit in sorted(units, key=lambda unit: -len(unit.module or "")):  # `fully_shard` goes bottom-up
            self._load_and_shard_unit(
                replace(unit, parameter_names=[name for name in unit.parameter_names if name in loaders]), loaders
            )
        if self._sharded and not isinstance(root, fsdp.FSDPModule):
            any_mesh = mesh.device_mesh(self._sharded[0][1].plan.optim_shard)
            fsdp.fully_shard(root, mesh=any_mesh, ignored_params=set(root.parameters()))
        self.parameters = {name: slots[name] for name in slots.aliases if name in loaders}
        for unit in units:
            # FSDP reports which of its parameters were used. The others need a hook.
            if not self._uses_fsdp(unit):
                for parameter in self._trained_parameters(unit):
                    parameter.register_hook(partial(self._mark_parameter_used, parameter))
        self._replicated = self._build_replicated_grad_reducer(units)
        modules = {unit.module: module for module, unit in self._sharded}
        blocks = [
            (modules[unit.module], unit.traced_block_call)
            for unit in units
            if unit.traced_block_call and unit.module in modules
        ]
        gathered = {module for module, unit in self._sharded if unit.plan.optim_shard or unit.plan.cpu_offload}
        self._set_prefetch([module for module, _ in blocks if module in gathered])
        self._call_order = _BlockOrderEnforcer(blocks, mesh)

    def _uses_fsdp(self, unit: FSDPUnit) -> bool:
        return unit.module is not None and bool(unit.plan.optim_shard or unit.plan.cpu_offload or self._param_dtype)

    def _load_and_shard_unit(self, unit: FSDPUnit, loaders: Mapping[str, WeightLoader]) -> None:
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
            self._load_parameter_shard(name, loaders[name](), split_mesh)
        module = self._fully_shard(unit, shard_mesh)
        reduce.parameters = [self._slots[name] for name in unit.parameter_names]
        module.set_custom_all_gather(gather)
        module.set_custom_reduce_scatter(reduce)
        reduce_missing_grads_as_zeros(module, partial(self._on_unit_gradients_reduced, unit))
        if self._transfers and unit.plan.cpu_offload:
            self._transfers.prefetch_parameters(module, is_sharded=bool(unit.plan.optim_shard))
        self._sharded.append((module, unit))
        self._gathers.append(gather)

    def _load_parameter_shard(self, name: str, full: Tensor, split_mesh: Any) -> None:
        like: Any = self._slots[name]
        if isinstance(like, DTensor):
            placement: Any = like.placements[0]
            full = uneven_chunk(full, placement.dim, like.device_mesh.size(), like.device_mesh.get_local_rank())
        value = full.to(self._mesh.ctx.device, copy=True, memory_format=torch.contiguous_format)
        if isinstance(like, DTensor):
            value = DTensor.from_local(
                value, split_mesh or like.device_mesh, like.placements, shape=like.shape, stride=like.stride()
            )
        self._slots[name] = value

    def _fully_shard(self, unit: FSDPUnit, mesh: Any) -> Any:
        module = self._root.model.get_submodule(unit.module) if unit.module else self._root
        own = {self._slots[name] for name in unit.parameter_names}
        plan = unit.plan
        master_dtype = next((parameter.dtype for parameter in own if parameter.requires_grad), None)
        offload = plan.cpu_offload and self._mesh.ctx.device.type != "cpu"
        module.register_forward_hook(_clone_view_outputs)
        fsdp.fully_shard(
            module,
            mesh=mesh,
            reshard_after_forward=bool(
                unit.module and plan.reshard_after_forward and self._frees_parameters_between_uses(plan)
            ),
            mp_policy=fsdp.MixedPrecisionPolicy(
                self._param_dtype, self._param_dtype and master_dtype, cast_forward_inputs=False
            ),
            offload_policy=fsdp.CPUOffloadPolicy() if offload else fsdp.OffloadPolicy(),
            ignored_params=set(module.parameters()) - own,
        )
        module.set_gradient_divide_factor(1.0)  # losses are weighted, so gradients are summed
        module.set_force_sum_reduction_for_comms(True)
        for name in unit.parameter_names:
            self._slots[name] = self._slots[name]  # restores custom attributes
        return module

    def _frees_parameters_between_uses(self, plan: BlockPlan) -> bool:
        """Return whether an FSDP unit's gathered parameters are freed between uses within a step."""
        return bool(plan.param_shard) or (plan.cpu_offload and not plan.optim_shard and self._mesh.layout.pp == 1)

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

    def _on_unit_gradients_reduced(self, unit: FSDPUnit, used: Sequence[Tensor]) -> None:
        self._used.update(used)
        if self._transfers and unit.plan.cpu_offload:
            accumulates = bool(unit.plan.grad_shard) and self._mesh.layout.num_microbatches > 1
            self._transfers.simulate_gradient_copy_time(used, accumulates=accumulates)
        self.order_checksum = zlib.crc32(str(unit.module).encode(), self.order_checksum)

    def _set_prefetch(self, blocks: list[Any]) -> None:
        if not blocks:
            return
        depth = self._mesh.layout.overlap.prefetch
        blocks[-1].set_reshard_after_forward(False, recurse=False)  # backward needs it at once
        self._root.set_modules_to_forward_prefetch(blocks[:depth])
        for position, block in enumerate(blocks):
            block.set_modules_to_forward_prefetch(blocks[position + 1 : position + 1 + depth])
            block.set_modules_to_backward_prefetch(blocks[max(0, position - depth) : position][::-1])

    def prepare_backward(self, *, is_last: bool) -> None:
        """Configure FSDP's gradient sync and resharding for a micro-batch. `is_last` marks the last one of the step."""
        self._queue.is_last_backward = is_last
        if self._sharded:
            self._root.set_is_last_backward(is_last or self._mesh.layout.pp == 1)
        for module, unit in self._sharded:
            module.set_requires_gradient_sync(is_last or bool(unit.plan.grad_shard), recurse=False)
            module.set_reshard_after_backward(is_last or self._frees_parameters_between_uses(unit.plan), recurse=False)

    def forward(self, loss: Callable[[], Tensor]) -> Tensor:
        """Run the loss function under the FSDP root module, which all-gathers parameters as they are needed."""
        result: Tensor = self._root(partial(self._call_order.run, loss))
        return result

    def finish_gradient_reduction(self) -> set[Tensor]:
        """Complete this pipeline stage's gradient reductions, and return the parameters that got a local gradient."""
        if not self._queue.is_last_backward:
            self.prepare_backward(is_last=True)
            if self._sharded:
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
    return map_tensors(output, lambda tensor: tensor.clone() if is_view(tensor) else tensor)


class _BlockOrderEnforcer:
    """Keeps the collectives of all ranks aligned when some of them skip a block, as with LayerDrop.

    A skipped block is still gathered and reduced in its turn, around a stand-in that adds zero to the loss.
    """

    def __init__(self, blocks: Sequence[tuple[Any, BlockCall]], mesh: MeshProcessGroups) -> None:
        self._blocks = blocks
        self._device = mesh.ctx.device
        self._layout = mesh.layout
        self._remaining: deque[tuple[Any, BlockCall]] | None = None
        self._zeros: list[Tensor] = []
        for module, call in blocks:
            module.register_forward_pre_hook(partial(self._block_forward_pre_hook, call), prepend=True)
            module.skip_forward = partial(self._dummy_block_output, call)
            fsdp.register_fsdp_forward_method(module, "skip_forward")

    def run(self, loss: Callable[[], Tensor]) -> Tensor:
        """Return `loss()`, also issuing the FSDP collectives of the blocks that its forward pass skips."""
        self._remaining = deque(self._blocks)
        try:
            value = loss()
            self._run_collectives_of_skipped_blocks(None)
            return sum(self._zeros, value)
        finally:
            self._remaining = None
            self._zeros = []

    def _block_forward_pre_hook(self, call: BlockCall, module: nn.Module, args: Any) -> None:
        if self._remaining is None:
            return  # recomputation, or a pipeline, which checks the order itself
        if not any(call is expected for _, expected in self._remaining):
            raise StrategyError(
                f"the block {call.name} ran again or out of order, unlike for the first batch, so ranks would gather "
                "different parameters.\n  move the varying control flow into one block, or use ddp"
            )
        self._run_collectives_of_skipped_blocks(call)

    def _run_collectives_of_skipped_blocks(self, target: BlockCall | None) -> None:
        while self._remaining:
            module, call = self._remaining.popleft()
            if call is target:
                return
            if self._layout.plan_for(call.name).weight_slices > 1:
                raise StrategyError(
                    f"this rank skipped {call.name}, whose weights all ranks gather together.\n  give weight_slices=1"
                )
            self._zeros.append(module.skip_forward(self._zero_tensor(call.input_requires_grad)))

    def _dummy_block_output(self, call: BlockCall, zero: Tensor) -> Tensor:
        return zero + self._zero_tensor(any(tensor.requires_grad for tensor in tensors_in(call.output)))

    def _zero_tensor(self, requires_grad: bool) -> Tensor:
        return torch.zeros((), device=self._device, requires_grad=requires_grad)
