"""Partitioning of a model into pipeline chunks, sharded blocks and FSDP units under a parallel layout."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from itertools import accumulate, groupby, pairwise

from geartrain.common.errors import StrategyError
from geartrain.core.framework import FrameworkSpec
from geartrain.core.layout import BlockPlan, MeshAxes, ParallelLayout, exclude_axes
from geartrain.simulator.graph.block_passes import BlockSharding
from geartrain.simulator.graph.framework_profiles import FrameworkProfile, load_framework, load_framework_for_workload
from geartrain.simulator.graph.kernel_fusion import contains_op
from geartrain.simulator.graph.kernel_sharding import find_matmul, shard_parameter
from geartrain.simulator.graph.model_structure import BlockLayerCosts, ModelBlock, analyze_structure
from geartrain.simulator.graph.sharded_classifier import separate_classifier_head_costs
from geartrain.simulator.graph.weight_slicing import WeightSlicing
from geartrain.simulator.workload.spec import Layer, ParameterSpec, Workload
from geartrain.simulator.workload.transforms import with_param_dtype
from geartrain.strategies.model_parallel.layout.fsdp_units import (
    enclosing_module,
    fsdp_unit_modules,
    padded_shard_numel,
)


@dataclass(frozen=True, eq=False)
class FSDPUnitSpec:
    """An FSDP unit: parameters that are all-gathered together and whose gradients are reduced together.

    Attributes:
        plan: Their plan. For expert weights, its sharding axes exclude the `expert` axes.
        parameters: One rank's tensor- or expert-parallel shards. Frozen ones have the index -1. The units of identical
            blocks have the parameters, and so the names, of the first.
        replica_axes: Axes on which gradients are all-reduced, because the optimizer state is replicated there.
        num_shards: Size of `plan.optim_shard`.
        even_shards: Whether parameters are split by elements. Otherwise dim 0 is padded to a multiple of `num_shards`.
        trainable: The parameters that receive gradients.
        numel, grad_numel: The number of elements in one rank's shards of all parameters, and of the trainable ones.
        copies: That of the unit's block.
    """

    plan: BlockPlan
    parameters: tuple[ParameterSpec, ...]
    replica_axes: MeshAxes
    num_shards: int
    even_shards: bool = False
    copies: int = 1
    trainable: tuple[ParameterSpec, ...] = field(init=False)
    numel: int = field(init=False)
    grad_numel: int = field(init=False)
    _frozen_numel_by_size: Counter[float] = field(init=False)

    def __post_init__(self) -> None:
        trainable = tuple(parameter for parameter in self.parameters if parameter.index >= 0)
        grad_numel = sum(map(self.shard_numel, trainable))
        frozen = Counter[float]()
        for parameter in self.parameters:
            if parameter.index < 0:
                frozen[parameter.element_size] += self.shard_numel(parameter)
        object.__setattr__(self, "trainable", trainable)
        object.__setattr__(self, "numel", grad_numel + frozen.total())
        object.__setattr__(self, "grad_numel", grad_numel)
        object.__setattr__(self, "_frozen_numel_by_size", frozen)

    @property
    def needs_all_gather(self) -> bool:
        """Whether the parameters must be fetched from other ranks or from the host before use."""
        return bool(self.plan.optim_shard or self.plan.cpu_offload)

    def shard_numel(self, parameter: ParameterSpec) -> int:
        """Return the padded number of elements of a parameter that one rank updates."""
        shape = (parameter.numel,) if self.even_shards else parameter.shape
        return padded_shard_numel(shape or (1,), self.num_shards)

    def copy(self, copies: int) -> FSDPUnitSpec:
        """Return the unit of an identical block. It shares the sizes, but its buffers are its own."""
        unit = object.__new__(FSDPUnitSpec)
        vars(unit).update(vars(self), copies=copies)
        return unit

    def shard_bytes(self, element_size: int) -> int:
        """Return the bytes of one rank's shards at the given element size. Frozen parameters are never upcast."""
        frozen_bytes = 0.0
        for frozen_size, numel in self._frozen_numel_by_size.items():
            frozen_bytes += numel * min(frozen_size, element_size)
        frozen_elements = math.ceil(frozen_bytes / element_size)  # quantized weights are packed into whole elements
        return (self.grad_numel + frozen_elements) * element_size


@dataclass(eq=False, slots=True)  # a frozen one is slow to create, and each layout has one per block
class RankLocalModelBlock:
    """One rank's shard of a model block, with its FSDP units and its parameters in the root FSDP unit.

    Attributes:
        copy_of: The first block that differs from this one only in its names, unless this is the first.
        copies: The number of consecutive blocks that this one stands for; see `PartitionedModel.folded`.
    """

    unsharded: ModelBlock
    sharding: BlockSharding
    units: tuple[FSDPUnitSpec, ...]
    root_parameters: tuple[ParameterSpec, ...]
    copy_of: RankLocalModelBlock | None = None
    copies: int = 1


@dataclass(frozen=True, eq=False)
class LocalModelChunk:
    """Consecutive model blocks on one pipeline stage, with a root FSDP unit for their other parameters."""

    blocks: tuple[RankLocalModelBlock, ...]
    root_unit: FSDPUnitSpec

    @cached_property
    def units(self) -> tuple[FSDPUnitSpec, ...]:
        """The non-empty FSDP units in forward order, starting with the root."""
        units = [self.root_unit]
        for block in self.blocks:
            units.extend(block.units)
        return tuple(unit for unit in units if unit.numel)


@dataclass(frozen=True, eq=False)
class PartitionedModel:
    """A traced model divided into pipeline chunks, sharded blocks and FSDP units according to a parallel layout.

    Attributes:
        unreduced_axes: Batch axes on which gradients are not reduced, because another strategy connects those replicas.
        head_layers: The layers from the first of `layout.head` on. `workload` has their parameters but not their cost.
        is_folded: See `folded`.
    """

    workload: Workload
    layout: ParallelLayout
    framework: FrameworkProfile
    unreduced_axes: MeshAxes = ()
    head_layers: tuple[Layer, ...] = ()
    is_folded: bool = False

    @cached_property
    def folded(self) -> PartitionedModel:
        """The model with one block in place of the inner ones of each run of identical blocks in a chunk.

        Its step graphs have the same cost, and a size that does not depend on the depth. Gradient buckets and
        DeepSpeed's limits count bytes instead of blocks, so models that have them stay as they are.
        """
        if self.reduces_in_buckets or self.framework.zero_engine or self._refers_to_parameters_by_name:
            return self
        return replace(self, is_folded=True)

    @property
    def _refers_to_parameters_by_name(self) -> bool:
        """Whether the layout may shard identical blocks differently."""
        return bool(self.layout.overrides or self.layout.head or self.layout.default.weight_slices > 1)

    @property
    def reduces_in_buckets(self) -> bool:
        """Whether the model trains as under `ddp`: unsharded, and not in a framework's own flat buffers."""
        return self.layout.is_unsharded and not (self.framework.flat_buffers or self.framework.zero_engine)

    @cached_property
    def chunks(self) -> tuple[LocalModelChunk, ...]:
        """The model's pipeline chunks, in order. Raises `StrategyError` if split points are unknown or out of order."""
        blocks = self.blocks
        points = self.layout.split_points
        index_of = analyze_structure(self.workload).block_index_by_module
        starts = [index_of.get(point, 0) for point in points]  # an unknown name fails the check of the order
        bounds = [0, *starts, len(self.block_shardings)]
        if len(points) + 1 != self.layout.num_chunks or bounds != sorted(set(bounds)):
            raise StrategyError(
                f"split_points must name {self.layout.num_chunks - 1} block(s) of {self.workload.name}, "
                f"in order and without the first; got {'+'.join(points) or 'none'}.\n"
                f"  its blocks start with {', '.join(list(index_of)[:4])}"
            )
        first_indices = list(accumulate([block.copies for block in blocks], initial=0))
        runs = [blocks[start:stop] for start, stop in pairwise(map(first_indices.index, bounds))]
        pp = self.layout.pp
        roots = []  # all chunks of a stage share one
        for stage in range(pp):
            stage_blocks: list[RankLocalModelBlock] = []
            for run in runs[stage::pp]:
                stage_blocks.extend(run)
            roots.append(self.build_root_fsdp_unit(stage_blocks))
        return tuple(LocalModelChunk(run, roots[index % pp]) for index, run in enumerate(runs))

    def stage_chunks(self, stage: int) -> tuple[LocalModelChunk, ...]:
        """Return the model chunks that run on a pipeline stage."""
        return self.chunks[stage :: self.layout.pp]

    def stage_fsdp_units(self, stage: int) -> list[FSDPUnitSpec]:
        """Return the FSDP units of all model chunks that run on a pipeline stage, each once."""
        units: list[FSDPUnitSpec] = []
        for chunk in self.stage_chunks(stage):
            units.extend(chunk.units)
        return list(dict.fromkeys(units))

    @cached_property
    def blocks(self) -> tuple[RankLocalModelBlock, ...]:
        """One rank's shards of all blocks of the model, in order."""
        blocks = analyze_structure(self.workload).blocks
        if self._refers_to_parameters_by_name:
            unit_modules = _find_unit_modules(self.workload, self.layout)
            pairs = zip(blocks, self.block_shardings, strict=True)
            return tuple(self._shard_block(block, split, unit_modules) for block, split in pairs)

        unit_modules, originals = _identical_blocks(self.workload)
        sharded: list[RankLocalModelBlock] = []
        first_blocks: dict[int, RankLocalModelBlock] = {}
        for index, copies in self._block_indices(originals):
            first = first_blocks.get(originals[index])
            if first is None:
                first_blocks[index] = self._shard_block(blocks[index], self.block_shardings[index], unit_modules)
                sharded.append(first_blocks[index])
            else:
                units = tuple([unit.copy(copies) for unit in first.units])
                sharded.append(RankLocalModelBlock(blocks[index], first.sharding, units, (), first, copies))
        return tuple(sharded)

    def _block_indices(self, originals: Sequence[int]) -> Iterator[tuple[int, int]]:
        """Yield the index of each of `blocks` in the whole model, and its `copies`."""
        index_of = analyze_structure(self.workload).block_index_by_module
        bounds = sorted({0, len(originals), *(index_of.get(point, 0) for point in self.layout.split_points)})
        # The blocks at the ends of a run prefetch other blocks' parameters, or wait for their gradients.
        ends = [1] * max(1, self.layout.overlap.prefetch)
        index = 0
        for start, stop in pairwise(bounds):
            for _, run in groupby(originals[start:stop]):
                length = len(list(run))
                inner = length - 2 * len(ends)
                counts = [1] * length
                if self.is_folded and inner > 1:
                    counts = [*ends, inner, *ends]
                for copies in counts:
                    yield index, copies
                    index += copies

    @cached_property
    def block_shardings(self) -> list[BlockSharding]:
        """The tensor-, context- and expert-parallel sharding of each model block. Identical blocks share one object."""
        blocks = analyze_structure(self.workload).blocks
        repeated = _repeated_blocks(self.workload)
        layout = self.layout
        shared: dict[tuple[BlockLayerCosts, int, bool], BlockSharding] = {}
        splits = []
        for block in blocks:
            plan = layout.plan_for(block.name) if layout.overrides else layout.default
            key = (block.template, id(plan), block in repeated)  # hashing a plan for each block would be slow
            split = shared.get(key)
            if split is None:
                split = _shared_sharding(self._resolve_block_sharding(block.template, plan, block in repeated))
                shared[key] = split
            splits.append(split if plan.weight_slices == 1 else self._apply_weight_slicing(block, split))
        return splits

    def _apply_weight_slicing(self, block: ModelBlock, split: BlockSharding) -> BlockSharding:
        plan = self.layout.plan_for(block.name)
        # Identical blocks share the layers, and thus the parameter names, of the first one.
        identical = [other for other in analyze_structure(self.workload).blocks if other.template is block.template]
        pairs = zip(identical[0].parameters, block.parameters, strict=True)
        weights = tuple(shared for shared, own in pairs if self._weight_slicing_axes(block, own))
        slicing = WeightSlicing(weights, plan.param_shard, self.layout.size(plan.param_shard), plan.weight_slices)
        return replace(split, slicing=slicing)

    def _weight_slicing_axes(self, block: ModelBlock, parameter: ParameterSpec) -> MeshAxes:
        """Return the mesh axes over which a linear layer gathers this weight in slices, or () if it is not sliced."""
        plan = self.layout.plan_for(parameter.name)
        if plan.weight_slices == 1 or len(parameter.shape) != 2 or parameter.name in block.block.tied_parameters:
            return ()
        owner = analyze_structure(self.workload).layer_by_parameter.get(parameter.name)
        if owner is None or parameter.name != f"{owner.layer.name}.weight" or not find_matmul(owner.layer):
            return ()
        if parameter.shape[0] % self.layout.size(plan.param_shard):
            return ()
        return plan.param_shard

    def _shard_block(
        self, block: ModelBlock, split: BlockSharding, unit_modules: Collection[str]
    ) -> RankLocalModelBlock:
        """Return one rank's shards of a block's parameters, grouped into FSDP units."""
        layout = self.layout
        layer_by_parameter = analyze_structure(self.workload).layer_by_parameter
        groups: dict[tuple[str, MeshAxes], list[ParameterSpec]] = {}
        for parameter in block.parameters:
            local = parameter
            split_axes: MeshAxes = ()  # ranks along them hold different parts, so gradients are not summed there
            module = layout.submodule_with_sharding_override(parameter.name, block.name)
            owner = layer_by_parameter.get(parameter.name)
            if owner is not None:
                local = shard_parameter(parameter, *split.weight_sharding(owner))
                if split.is_expert_parallel(owner):
                    split_axes = split.plan.expert
            if layout.head and layout.head.owns_parameter(parameter.name):
                split_axes = layout.axes
                local = shard_parameter(parameter, "columns", layout.world_size)
            slicing_axes = self._weight_slicing_axes(block, parameter) if split.slicing else ()
            if slicing_axes:
                module = parameter.name
                split_axes = slicing_axes
                local = shard_parameter(parameter, "weights", layout.size(slicing_axes))
            module = module or enclosing_module(parameter.name, unit_modules)
            groups.setdefault((module, split_axes), []).append(local)

        root_parameters = groups.pop(("", ()), [])
        units = []
        for (module, split_axes), parameters in groups.items():
            units.append(self._build_fsdp_unit(layout.plan_for(module or block.name), parameters, split_axes))
        return RankLocalModelBlock(block, split, tuple(units), tuple(root_parameters))

    def build_root_fsdp_unit(self, blocks: Sequence[RankLocalModelBlock]) -> FSDPUnitSpec:
        """Return the unit of those parameters of `blocks` that are in no unit of their own."""
        parameters: list[ParameterSpec] = []
        for block in blocks:
            parameters.extend(block.root_parameters)
        distinct = list(dict.fromkeys(parameters))  # a tied weight is in several blocks
        return self._build_fsdp_unit(self.layout.default, distinct, ())

    def _build_fsdp_unit(
        self, plan: BlockPlan, parameters: Sequence[ParameterSpec], split_axes: MeshAxes
    ) -> FSDPUnitSpec:
        if split_axes:
            plan = replace(
                plan,
                param_shard=exclude_axes(plan.param_shard, split_axes),
                grad_shard=exclude_axes(plan.grad_shard, split_axes),
                optim_shard=exclude_axes(plan.optim_shard, split_axes),
            )
        not_replicated = (*plan.optim_shard, *split_axes, *self.unreduced_axes)
        replica_axes = exclude_axes(self.layout.replica_axes(plan), not_replicated)
        even_shards = self.framework.flat_buffers or self.framework.even_shards
        return FSDPUnitSpec(plan, tuple(parameters), replica_axes, self.layout.size(plan.optim_shard), even_shards)

    @property
    def _is_moe(self) -> bool:
        return analyze_structure(self.workload).has_experts

    def _resolve_block_sharding(self, template: BlockLayerCosts, plan: BlockPlan, repeated: bool) -> BlockSharding:
        # An embedding table can have uneven shards if FSDP does not shard them further.
        allows_uneven_tables = bool(plan.expert) and not exclude_axes(plan.optim_shard, plan.expert)
        plan = self._applicable_plan(template, plan, repeated)
        is_interleaved = self.layout.pp > 1 and self.layout.schedule == "interleaved"
        return BlockSharding(
            self.workload,
            template,
            plan,
            self.framework,
            tp=self.layout.size(plan.tensor),
            cp=self.layout.size(plan.context),
            ep=self.layout.size(plan.expert),
            allows_uneven_tables=allows_uneven_tables,
            overlaps_all_to_alls=self._is_moe and is_interleaved and self.framework.ep_overlap,
            casts_weights=self.reduces_in_buckets and self.workload.casts_whole_model,
        )

    def _applicable_plan(self, template: BlockLayerCosts, plan: BlockPlan, repeated: bool) -> BlockPlan:
        """Return `plan` without the options that do not apply to a block, like `context` without attention."""
        layout = self.layout
        splits_whole_sequence = self.framework.splits_whole_sequence
        slices = [item.num_slices for item in template.layers if item.role == "columns"]
        expert_counts = [item.num_slices for item in template.layers if item.role == "experts"]

        divisible = template.seq_len > 0 and all(count % layout.size(plan.tensor) == 0 for count in slices)
        has_tensor_parallel_layers = bool(slices) or (splits_whole_sequence and plan.vocab_parallel)
        sequence_parallel = plan.sequence_parallel and divisible and has_tensor_parallel_layers

        context = plan.context
        layers = [item.layer for item in template.layers]
        if context and not (splits_whole_sequence or contains_op(layers, "attention")):
            context = ()

        expert = plan.expert
        if self._is_moe and not expert_counts:  # `ep` shards embedding tables only in a model without experts
            expert = ()
        if self.framework.shards_experts_over_tp and sequence_parallel:
            axes = (*expert, *plan.tensor)
            if any(count % layout.size(axes) == 0 for count in expert_counts):
                expert = axes

        activation_checkpoint = plan.activation_checkpoint
        if not repeated and plan == layout.default:
            activation_checkpoint = "none"
        return replace(
            plan,
            sequence_parallel=sequence_parallel,
            context=context,
            expert=expert,
            activation_checkpoint=activation_checkpoint,
            param_shard=(),  # State sharding does not affect a block's passes, which many layouts can thus share.
            grad_shard=(),
            optim_shard=(),
            reshard_after_forward=True,
            cpu_offload=False,
        )


def _find_unit_modules(workload: Workload, layout: ParallelLayout) -> set[str]:
    shapes = {}
    for block in analyze_structure(workload).blocks:
        for parameter in block.parameters:
            shapes[parameter.name] = parameter.shape
    return set(fsdp_unit_modules(workload.blocks, shapes, layout))


@lru_cache(maxsize=16)
def _repeated_blocks(workload: Workload) -> set[ModelBlock]:
    """Return the blocks that the worker would checkpoint: the layers of a list such as "layers.3", or else all."""
    blocks = analyze_structure(workload).blocks
    return {block for block in blocks if block.name[-1:].isdigit()} or set(blocks)


@lru_cache(maxsize=16)
def _identical_blocks(workload: Workload) -> tuple[set[str], list[int]]:
    """Return the modules that are FSDP units, and for each block the index of the first that is sharded alike.

    Both hold for all layouts that apply one plan to the whole model.
    """
    structure = analyze_structure(workload)
    unit_modules = _find_unit_modules(workload, ParallelLayout(mesh=(("dp", 1),)))
    first_by_key: dict[Hashable, int] = {}
    originals = []
    for index, block in enumerate(structure.blocks):
        modules = [enclosing_module(parameter.name, unit_modules) for parameter in block.parameters]
        if "" in modules:  # the root unit's parameters are told apart by their names
            originals.append(index)
            continue
        key: list[Hashable] = [block.template, block in _repeated_blocks(workload)]
        for parameter, module in zip(block.parameters, modules, strict=True):
            owner = structure.layer_by_parameter.get(parameter.name)
            role = (owner.role, owner.num_slices) if owner else None
            key.append((modules.index(module), parameter.shape, parameter.element_size, parameter.index < 0, role))
        originals.append(first_by_key.setdefault(tuple(key), index))
    return unit_modules, originals


@lru_cache(maxsize=1024)
def _shared_sharding(split: BlockSharding) -> BlockSharding:
    """Return one object for equal shardings, which the caches of a block's passes then recognize at once."""
    return split


# Frameworks that differ only in speed get the same object, and with it the same cached step graphs.
_shared_partitioned_model = lru_cache(maxsize=256)(PartitionedModel)


@lru_cache(maxsize=256)
def partition_workload(
    workload: Workload, layout: ParallelLayout, framework: FrameworkSpec, unreduced: MeshAxes = ()
) -> PartitionedModel:
    """Partition a workload according to a parallel layout, as the training framework would."""
    workload = load_framework(framework).adapt_workload(workload, casts_parameters=not layout.is_unsharded)
    workload = with_param_dtype(workload, layout.precision.param_dtype)
    if layout.split_points and has_tp_pairs_across_blocks(workload):
        workload = _drop_cross_stage_tp_pairs(workload, layout.split_points)
    head_layers: tuple[Layer, ...] = ()
    if layout.head:
        workload, head_layers = separate_classifier_head_costs(workload, layout.head)
    profile = load_framework_for_workload(framework, workload)
    if profile.name == "transformers" and workload.recipe.optimizer == "adamw8bit":
        workload = _with_fp32_embedding_state(workload)
    return _shared_partitioned_model(workload, layout, profile, unreduced, head_layers)


@lru_cache(maxsize=16)
def _with_fp32_embedding_state(workload: Workload) -> Workload:
    """The Trainer's `create_optimizer` exempts embeddings from 8-bit state: they take 8 bytes instead of 2."""
    embeddings = [layer for layer in workload.layers if contains_op([layer], "embedding")]
    numel = sum(parameter.numel for layer in embeddings for parameter in layer.parameters)
    return replace(workload, optimizer_state=workload.optimizer_state + 6 * numel / workload.gradient_bytes)


@lru_cache(maxsize=16)
def has_tp_pairs_across_blocks(workload: Workload) -> bool:
    """Return whether a pipeline split point can separate the two layers of a tensor-parallel pair."""
    points = {block.modules[0] for block in workload.blocks}
    return _drop_cross_stage_tp_pairs(workload, points) is not workload


def _drop_cross_stage_tp_pairs(workload: Workload, split_points: Collection[str]) -> Workload:
    """Disable tensor parallelism for column/row-parallel linear pairs that a pipeline split point separates."""
    chunk_of = {}
    chunk = 0
    for block in workload.blocks:
        for module in block.modules:
            if module in split_points:
                chunk += 1
            chunk_of[module] = chunk
    pairs = []
    for pair in workload.tp_pairs:
        chunks = {chunk_of.get(enclosing_module(name, chunk_of), 0) for name in (*pair.columns, *pair.rows)}
        if len(chunks) == 1:
            pairs.append(pair)
    if len(pairs) == len(workload.tp_pairs):
        return workload  # a copy would be slow to compare in the caches
    return replace(workload, tp_pairs=tuple(pairs))
