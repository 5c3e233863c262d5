"""Partitioning of a model into pipeline chunks, sharded blocks and FSDP units under a parallel layout."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import accumulate, pairwise

from geartrain.common.errors import StrategyError
from geartrain.perf.graph.block_passes import BlockSharding
from geartrain.perf.graph.framework_profiles import FrameworkProfile, load_framework_for_workload
from geartrain.perf.graph.fsdp_units import enclosing_module, fsdp_unit_modules, padded_shard_numel
from geartrain.perf.graph.kernel_sharding import find_matmul, shard_parameter
from geartrain.perf.graph.model_structure import BlockLayerCosts, ModelBlock, analyze_structure
from geartrain.perf.graph.sharded_classifier import separate_classifier_head_costs
from geartrain.perf.graph.weight_slicing import WeightSlicing
from geartrain.perf.layout import BlockPlan, MeshAxes, ParallelLayout, exclude_axes
from geartrain.perf.workload.spec import Layer, ParameterSpec, Workload
from geartrain.perf.workload.transforms import with_param_dtype


@dataclass(frozen=True, eq=False)
class FSDPUnitSpec:
    """An FSDP unit: parameters that are all-gathered together and whose gradients are reduced together.

    Attributes:
        plan: Their plan. For expert weights, its sharding axes exclude the `expert` axes.
        parameters: One rank's tensor- or expert-parallel shards. Frozen ones have the index -1.
        replica_axes: Axes on which gradients are all-reduced, because the optimizer state is replicated there.
        num_shards: Size of `plan.optim_shard`.
        even_shards: Whether parameters are split by elements. Otherwise dim 0 is padded to a multiple of `num_shards`.
    """

    plan: BlockPlan
    parameters: tuple[ParameterSpec, ...]
    replica_axes: MeshAxes
    num_shards: int
    even_shards: bool = False

    @property
    def needs_all_gather(self) -> bool:
        """Whether the parameters must be fetched from other ranks or from the host before use."""
        return bool(self.plan.optim_shard or self.plan.cpu_offload)

    def shard_numel(self, parameter: ParameterSpec) -> int:
        """Return the padded number of elements of a parameter that one rank updates."""
        shape = (parameter.numel,) if self.even_shards else parameter.shape
        return padded_shard_numel(shape or (1,), self.num_shards)

    @cached_property
    def trainable(self) -> tuple[ParameterSpec, ...]:
        """The parameters that receive gradients."""
        return tuple(parameter for parameter in self.parameters if parameter.index >= 0)

    @cached_property
    def numel(self) -> int:
        """The number of elements in one rank's shards of all parameters."""
        return sum(map(self.shard_numel, self.parameters))

    @cached_property
    def grad_numel(self) -> int:
        """The number of elements in one rank's shards of the trainable parameters."""
        return sum(map(self.shard_numel, self.trainable))

    def shard_bytes(self, element_size: int) -> int:
        """Return the bytes of one rank's shards at the given element size. Frozen parameters are never upcast."""
        frozen = (parameter for parameter in self.parameters if parameter.index < 0)
        frozen_bytes = sum(self.shard_numel(p) * min(p.element_size, element_size) for p in frozen)
        return self.grad_numel * element_size + round(frozen_bytes)


@dataclass(frozen=True, eq=False)
class RankLocalModelBlock:
    """One rank's shard of a model block, with its FSDP units and its parameters in the root FSDP unit."""

    unsharded: ModelBlock
    sharding: BlockSharding
    units: tuple[FSDPUnitSpec, ...]
    root_parameters: tuple[ParameterSpec, ...]


@dataclass(frozen=True, eq=False)
class LocalModelChunk:
    """Consecutive model blocks on one pipeline stage, with a root FSDP unit for their other parameters."""

    blocks: tuple[RankLocalModelBlock, ...]
    root_unit: FSDPUnitSpec

    @cached_property
    def units(self) -> tuple[FSDPUnitSpec, ...]:
        """The non-empty FSDP units in forward order, starting with the root."""
        return tuple(
            unit for unit in (self.root_unit, *(u for block in self.blocks for u in block.units)) if unit.numel
        )


@dataclass(frozen=True, eq=False)
class PartitionedModel:
    """A traced model divided into pipeline chunks, sharded blocks and FSDP units according to a parallel layout.

    Attributes:
        unreduced_axes: Batch axes on which gradients are not reduced, because another strategy connects those replicas.
        head_layers: The layers from the first of `layout.head` on. `workload` has their parameters but not their cost.
    """

    workload: Workload
    layout: ParallelLayout
    framework: FrameworkProfile
    unreduced_axes: MeshAxes = ()
    head_layers: tuple[Layer, ...] = ()

    @cached_property
    def chunks(self) -> tuple[LocalModelChunk, ...]:
        """The model's pipeline chunks, in order. Raises `StrategyError` if split points are unknown or out of order."""
        blocks = self.blocks
        points = self.layout.split_points
        index_of = {module: index for index, block in enumerate(blocks) for module in block.unsharded.block.modules}
        bounds = [0, *(index_of.get(point, 0) for point in points), len(blocks)]
        if len(points) + 1 != self.layout.num_chunks or bounds != sorted(set(bounds)):
            raise StrategyError(
                f"split_points must name {self.layout.num_chunks - 1} block(s) of {self.workload.name}, "
                f"in order and without the first; got {'+'.join(points) or 'none'}.\n"
                f"  its blocks start with {', '.join(list(index_of)[:4])}"
            )
        runs = [blocks[start:stop] for start, stop in pairwise(bounds)]
        pp = self.layout.pp
        roots = [self._build_root_fsdp_unit([block for run in runs[stage::pp] for block in run]) for stage in range(pp)]
        return tuple(LocalModelChunk(run, roots[index % pp]) for index, run in enumerate(runs))

    def stage_fsdp_units(self, stage: int) -> list[FSDPUnitSpec]:
        """Return the FSDP units of all model chunks that run on a pipeline stage."""
        return list(dict.fromkeys(unit for chunk in self.chunks[stage :: self.layout.pp] for unit in chunk.units))

    @cached_property
    def blocks(self) -> tuple[RankLocalModelBlock, ...]:
        """All blocks of the model, in order."""
        return tuple(self._per_rank_block_shards())

    @cached_property
    def block_shardings(self) -> list[BlockSharding]:
        """The tensor-, context- and expert-parallel sharding of each model block. Identical blocks share one object."""
        cache = dict[tuple[BlockLayerCosts, BlockPlan, bool], BlockSharding]()
        splits = []
        blocks = analyze_structure(self.workload).blocks
        numbered = {block for block in blocks if block.name[-1:].isdigit()} or set(blocks)
        for block in blocks:
            key = block.template, self.layout.plan_for(block.name), block in numbered
            splits.append(cache.get(key) or cache.setdefault(key, self._resolve_block_sharding(*key)))
        return list(map(self._apply_weight_slicing, blocks, splits))

    def _apply_weight_slicing(self, block: ModelBlock, split: BlockSharding) -> BlockSharding:
        plan = self.layout.plan_for(block.name)
        if plan.weight_slices == 1:
            return split
        # Identical blocks share the layers, and thus the parameter names, of the first one.
        first = next(other for other in analyze_structure(self.workload).blocks if other.template is block.template)
        pairs = zip(first.parameters, block.parameters, strict=True)
        weights = tuple(shared for shared, own in pairs if self._weight_slicing_axes(block, own))
        slicing = WeightSlicing(weights, plan.param_shard, self.layout.size(plan.param_shard), plan.weight_slices)
        return replace(split, slicing=slicing)

    def _weight_slicing_axes(self, block: ModelBlock, parameter: ParameterSpec) -> MeshAxes:
        """Return the mesh axes over which a linear layer gathers this weight in slices, or () if it is not sliced."""
        plan = self.layout.plan_for(parameter.name)
        if plan.weight_slices == 1 or len(parameter.shape) != 2 or parameter.name in block.block.tied_parameters:
            return ()
        owner = analyze_structure(self.workload).layer_by_parameter.get(parameter.name)
        is_linear = owner and parameter.name == f"{owner.layer.name}.weight" and find_matmul(owner.layer)
        return plan.param_shard if is_linear and parameter.shape[0] % self.layout.size(plan.param_shard) == 0 else ()

    def _per_rank_block_shards(self) -> Iterator[RankLocalModelBlock]:
        structure = analyze_structure(self.workload)
        shapes = {parameter.name: parameter.shape for block in structure.blocks for parameter in block.parameters}
        modules = set(fsdp_unit_modules(self.workload.blocks, shapes, self.layout))
        for block, split in zip(structure.blocks, self.block_shardings, strict=True):
            groups = dict[tuple[str, MeshAxes], list[ParameterSpec]]()
            for parameter in block.parameters:
                owner = structure.layer_by_parameter.get(parameter.name)
                expert = split.plan.expert if owner and split.is_expert_parallel(owner) else ()
                local = shard_parameter(parameter, *split.weight_sharding(owner)) if owner else parameter
                if self.layout.head and self.layout.head.owns_parameter(parameter.name):
                    expert = self.layout.axes  # like an expert's, its gradient is not summed over the ranks
                    local = shard_parameter(parameter, "columns", self.layout.world_size)
                module = self.layout.submodule_with_sharding_override(parameter.name, block.name)
                if sliced := split.slicing and self._weight_slicing_axes(block, parameter):
                    module = parameter.name
                    local = shard_parameter(parameter, "weights", self.layout.size(sliced))
                key = module or enclosing_module(parameter.name, modules), sliced or expert
                groups.setdefault(key, []).append(local)
            root = tuple(groups.pop(("", ()), ()))
            units = (
                self._build_fsdp_unit(self.layout.plan_for(module or block.name), group, axes)
                for (module, axes), group in groups.items()
            )
            yield RankLocalModelBlock(block, split, tuple(units), root)

    def _build_root_fsdp_unit(self, blocks: Sequence[RankLocalModelBlock]) -> FSDPUnitSpec:
        parameters = dict.fromkeys(parameter for block in blocks for parameter in block.root_parameters)
        return self._build_fsdp_unit(self.layout.default, list(parameters), ())

    def _build_fsdp_unit(self, plan: BlockPlan, parameters: Sequence[ParameterSpec], expert: MeshAxes) -> FSDPUnitSpec:
        if expert:
            params, grads, optim = (
                exclude_axes(a, expert) for a in (plan.param_shard, plan.grad_shard, plan.optim_shard)
            )
            plan = replace(plan, param_shard=params, grad_shard=grads, optim_shard=optim)
        replicas = exclude_axes(self.layout.replica_axes(plan), (*plan.optim_shard, *expert, *self.unreduced_axes))
        even_shards = self.framework.flat_buffers or self.framework.even_shards
        return FSDPUnitSpec(plan, tuple(parameters), replicas, self.layout.size(plan.optim_shard), even_shards)

    def _resolve_block_sharding(self, template: BlockLayerCosts, plan: BlockPlan, repeated: bool) -> BlockSharding:
        """Return a block's sharding without the options that do not apply, e.g. sequence parallelism for an
        embedding.
        """
        size = self.layout.size
        everywhere = self.framework.splits_whole_sequence
        slices = [item.num_slices for item in template.layers if item.role == "columns"]
        divisible = template.seq_len > 0 and all(count % size(plan.tensor) == 0 for count in slices)
        attends = any("attention" in kernel.op for item in template.layers for kernel in item.layer.forward_kernels)
        is_moe = any(item.role == "experts" for item in analyze_structure(self.workload).layer_by_parameter.values())
        uneven_tables = bool(plan.expert) and not exclude_axes(plan.optim_shard, plan.expert)
        whole_sequence = everywhere and plan.vocab_parallel
        plan = replace(
            plan,
            sequence_parallel=plan.sequence_parallel and divisible and (bool(slices) or whole_sequence),
            context=plan.context if attends or everywhere else (),
            expert=plan.expert if not is_moe or any(item.role == "experts" for item in template.layers) else (),
            activation_checkpoint=plan.activation_checkpoint if repeated or plan != self.layout.default else "none",
            param_shard=(),  # State sharding does not affect a block's passes, which many layouts can thus share.
            grad_shard=(),
            optim_shard=(),
        )
        if self.framework.shards_experts_over_tp and plan.sequence_parallel:
            axes = (*plan.expert, *plan.tensor)
            if any(item.role == "experts" and item.num_slices % size(axes) == 0 for item in template.layers):
                plan = replace(plan, expert=axes)
        degrees = size(plan.tensor), size(plan.context), size(plan.expert)
        is_interleaved = self.layout.pp > 1 and self.layout.schedule == "interleaved"
        return BlockSharding(
            self.workload,
            template,
            plan,
            self.framework,
            *degrees,
            allows_uneven_tables=uneven_tables,
            overlaps_all_to_alls=is_moe and is_interleaved and self.framework.ep_overlap,
        )


_shared_partitioned_model = lru_cache(maxsize=32)(PartitionedModel)


@lru_cache(maxsize=32)
def partition_workload(
    workload: Workload, layout: ParallelLayout, framework: str, unreduced: MeshAxes = ()
) -> PartitionedModel:
    """Partition a workload according to a parallel layout, as the named training framework would."""
    workload = _drop_cross_stage_tp_pairs(with_param_dtype(workload, layout.precision.param_dtype), layout.split_points)
    workload, head_layers = separate_classifier_head_costs(workload, layout.head) if layout.head else (workload, ())
    return _shared_partitioned_model(
        workload, layout, load_framework_for_workload(framework, workload), unreduced, head_layers
    )


def _drop_cross_stage_tp_pairs(workload: Workload, split_points: Sequence[str]) -> Workload:
    """Disable tensor parallelism for column/row-parallel linear pairs that a pipeline split point separates."""
    modules = [module for block in workload.blocks for module in block.modules]
    chunk_of = dict(zip(modules, accumulate(int(module in split_points) for module in modules), strict=True))
    pairs = tuple(
        pair
        for pair in workload.tp_pairs
        if len({chunk_of.get(enclosing_module(name, chunk_of), 0) for name in (*pair.columns, *pair.rows)}) == 1
    )
    return workload if pairs == workload.tp_pairs else replace(workload, tp_pairs=pairs)
