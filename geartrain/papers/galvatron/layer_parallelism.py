"""Galvatron's decision tree: the ways in which one layer can use the devices of its pipeline stage."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import mode
from typing import Any

from geartrain.common.module_patterns import format_module_pattern
from geartrain.core.layout import MeshAxes, exclude_axes
from geartrain.core.options.choices import ActivationCheckpoint
from geartrain.strategies.model_parallel.layout.options import factorize_mesh_axis
from geartrain.strategies.model_parallel.parallel import Parallel


@dataclass(frozen=True)
class LayerParallelism:
    """A layer's tensor- and data-parallel degrees, and how it saves memory.

    Attributes:
        strided_tp: Whether adjacent ranks form the data-parallel groups, instead of the tensor-parallel ones.
        zero_stage: What the data-parallel ranks shard: nothing (0), the optimizer state (1) or all state (3).
    """

    tp: int
    dp: int
    strided_tp: bool = False
    zero_stage: int = 0
    activation_checkpoint: ActivationCheckpoint = "none"

    def tensor_parallel_axes(self, sub_axes: Mapping[str, int]) -> MeshAxes:
        """Return the mesh axes of a pipeline stage that are tensor-parallel, given all axis sizes, outermost first."""
        names = tuple(sub_axes)
        outer_degree = self.tp if self.strided_tp else self.dp
        num_outer_axes = _prefix_products(sub_axes).index(outer_degree)
        if self.strided_tp:
            return names[:num_outer_axes]
        return names[num_outer_axes:]


def _prefix_products(sub_axes: Mapping[str, int]) -> list[int]:
    """Return the number of ranks that the outermost 0, 1, 2, ... axes span together."""
    products = [1]
    for size in sub_axes.values():
        products.append(products[-1] * size)
    return products


def enumerate_layer_parallelism(stage_size: int) -> Iterator[LayerParallelism]:
    """Yield the combinations of data, sharded and tensor parallelism for a layer on `stage_size` devices.

    Example:
        >>> [len(list(enumerate_layer_parallelism(size))) for size in (8, 4, 2, 1)]
        [11, 7, 3, 1]
    """
    for outer in reversed(_prefix_products(factorize_mesh_axis("", stage_size))):
        inner = stage_size // outer
        orders = [LayerParallelism(tp=inner, dp=outer)]
        if inner > 1 and outer > 1:
            orders.append(LayerParallelism(tp=outer, dp=inner, strided_tp=True))
        for choice in orders:
            yield choice
            if choice.dp > 1:
                yield replace(choice, zero_stage=3)


def build_per_layer_strategy(
    base: Parallel, layers: Mapping[str, LayerParallelism], zero_stage: int, *, split_sequence: bool = False
) -> Parallel:
    """Return `base` with the given parallelism for each named layer.

    Args:
        zero_stage: Sharding of the other blocks, such as the embedding.
        split_sequence: Whether tensor parallelism includes sequence parallelism.
    """
    if not layers:
        dp_shard = 0 if zero_stage else 1  # 0 stands for all data-parallel ranks
        return replace(base, dp_shard=dp_shard)
    default = _model_wide_default_parallelism(list(layers.values()), zero_stage)
    modules_by_choice: dict[LayerParallelism, list[str]] = {}
    for name, choice in layers.items():
        if choice != default:
            modules_by_choice.setdefault(choice, []).append(name)
    overrides = {}
    for choice, names in modules_by_choice.items():
        overrides[format_module_pattern(names)] = _fields_differing_from_default(choice, default)

    # Overrides refer to the `dp_shard` axis, so it must exist even if the default shards nothing over it.
    needs_shard_axis = default.dp > 1 and (default.zero_stage > 0 or len(overrides) > 0)
    state_axes = Parallel.param_shard
    if needs_shard_axis and default.zero_stage < 3:
        state_axes = "off"
    optimizer_axes = Parallel.optim_shard if default.zero_stage else state_axes
    dp_shard = default.dp if needs_shard_axis else 1
    return replace(
        base,
        dp_shard=dp_shard,
        tp=default.tp,
        param_shard=state_axes,
        grad_shard=state_axes,
        optim_shard=optimizer_axes,
        sequence_parallel=split_sequence and default.tp > 1,
        vocab_parallel=default.tp > 1,
        activation_checkpoint=default.activation_checkpoint,
        overrides=overrides,
    )


def _model_wide_default_parallelism(choices: Sequence[LayerParallelism], zero_stage: int) -> LayerParallelism:
    """Return a model-wide default parallelism whose tensor-parallel groups contain those of all per-layer `choices`.

    Layers then only split batches. Concatenating those of several ranks would fail if they are padded differently.
    """
    stage_size = choices[0].tp * choices[0].dp
    if any(choice.strided_tp for choice in choices):  # only the whole stage contains a strided group
        tp = stage_size
    else:
        tp = max(choice.tp for choice in choices)
    checkpoint = mode(choice.activation_checkpoint for choice in choices)
    dp = stage_size // tp
    if dp == 1:  # there is nothing to shard over
        zero_stage = 0
    return LayerParallelism(tp=tp, dp=dp, zero_stage=zero_stage, activation_checkpoint=checkpoint)


def _fields_differing_from_default(choice: LayerParallelism, default: LayerParallelism) -> dict[str, Any]:
    """Return the fields of a `BlockPlan` in which `choice` differs from `default`."""
    sub_axes = factorize_mesh_axis("dp_shard", default.dp) | factorize_mesh_axis("tp", default.tp)
    tensor = choice.tensor_parallel_axes(sub_axes)
    fields: dict[str, Any] = {}
    if tensor != default.tensor_parallel_axes(sub_axes):
        fields["tensor"] = _collapse_mesh_sub_axes(tensor, sub_axes)
    if fields or choice.zero_stage != default.zero_stage:
        data = _collapse_mesh_sub_axes(exclude_axes(sub_axes, tensor), sub_axes)
        fields["shard"] = data if choice.zero_stage == 3 else ()
        if choice.zero_stage == 1:
            fields["optim_shard"] = data
    if choice.activation_checkpoint != default.activation_checkpoint:
        fields["activation_checkpoint"] = choice.activation_checkpoint
    return fields


def _collapse_mesh_sub_axes(selected: MeshAxes, sub_axes: Mapping[str, int]) -> MeshAxes:
    """Replace sub-axes such as "tp.0" and "tp.1" by "tp" if all of them are selected."""
    incomplete = {name.partition(".")[0] for name in sub_axes if name not in selected}
    collapsed = []
    for name in selected:
        parent, _, _ = name.partition(".")
        if parent in incomplete:
            collapsed.append(name)
        elif parent not in collapsed:
            collapsed.append(parent)
    return tuple(collapsed)
