"""Builds narrower copies of an unmodified model that keep some of its neurons, channels and attention heads."""

from __future__ import annotations

import copy
import math
import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.core.model.analysis.tp_analysis import is_linear, output_dim
from geartrain.core.model.side_effects import preserved_buffers
from geartrain.core.task.rng import fork_rng
from geartrain.papers.msfusion.channel_tracer import (
    FIXED_CHANNEL_ID,
    ChannelTracer,
    TensorDim,
)

# Attributes in which modules commonly store a width or a number of heads. A narrower copy needs them changed too.
_WIDTH_ATTRIBUTE = re.compile(
    r"features|channels|^(groups|dim|width|d_model|n_embd)$|^(embed|embedding|inner|attn|hidden|split|all_head)_(dim|size)$"
)
_HEAD_COUNT_ATTRIBUTE = re.compile(r"(^|_)n?heads?$|^(nh|num_groups)$")


@dataclass(frozen=True, eq=False)
class PrunableChannelGroup:
    """Interchangeable units of a model: the neurons of a layer, the channels of a residual stream, or attention heads.

    Attributes:
        indices: For each tensor dimension that the units span, their indices in it, shaped `(units, indices per unit)`.
    """

    indices: Mapping[TensorDim, Tensor]

    @property
    def num_units(self) -> int:
        """The number of neurons, channels or heads."""
        any_indices = next(iter(self.indices.values()))
        return len(any_indices)

    @property
    def num_features(self) -> int:
        """The total number of features in this group of neurons or heads, such as heads times head size."""
        return min(indices.numel() for indices in self.indices.values())


def named_float_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's floating-point parameters and buffers by name."""
    tensors = (*model.named_parameters(), *model.named_buffers())
    return {name: tensor for name, tensor in tensors if tensor.is_floating_point()}


class SubmodelSlice:
    """Selects the elements of a model's tensors that belong to a narrower sub-model.

    Args:
        units: The indices of the neurons, channels or heads to keep in each group.

    Attributes:
        kept: The sorted indices that remain of each sliced tensor dimension.
    """

    def __init__(self, model: nn.Module, units: Mapping[PrunableChannelGroup, Tensor]) -> None:
        self._shapes = {name: tensor.shape for name, tensor in named_float_tensors(model).items()}
        masks: dict[TensorDim, Tensor] = {}
        for group, selected in units.items():
            for (name, dim), indices in group.indices.items():
                mask = masks.setdefault((name, dim), torch.ones(self._shapes[name][dim], dtype=torch.bool))
                # Several groups may share a dimension, as after a concatenation, so clear only this group's indices.
                mask[indices] = False
                mask[indices[selected]] = True
        self.kept = {key: mask.nonzero().flatten() for key, mask in masks.items() if not mask.all()}

    def shape(self, name: str) -> torch.Size:
        """Return the shape that the named tensor has in the sub-model."""
        sizes = list(self._shapes[name])
        for dim in range(len(sizes)):
            if (name, dim) in self.kept:
                sizes[dim] = len(self.kept[name, dim])
        return torch.Size(sizes)

    def index(self, name: str) -> tuple[Tensor, ...]:
        """Return the index with which `full_tensor[index]` is the sub-model's part of the named tensor."""
        vectors = [self.kept.get((name, dim), torch.arange(size)) for dim, size in enumerate(self._shapes[name])]
        if not vectors:  # a scalar
            return ()
        return torch.meshgrid(*vectors, indexing="ij")

    @torch.no_grad()
    def copy_to_submodel(self, model: nn.Module, submodel: nn.Module) -> None:
        """Overwrite the parameters and buffers of `submodel` with this slice of the full `model`."""
        tensors = named_float_tensors(submodel)
        for name, full in named_float_tensors(model).items():
            tensors[name].copy_(full[self.index(name)])

    @torch.no_grad()
    def copy_from_submodel(self, model: nn.Module, submodel: nn.Module) -> None:
        """Write the parameters and buffers of `submodel` into this slice of the full `model`."""
        tensors = named_float_tensors(submodel)
        for name, full in named_float_tensors(model).items():
            full[self.index(name)] = tensors[name].to(full.device)


class SubmodelBuilder:
    """Finds the hidden dimensions of a model that can shrink to each of `fractions`, and builds the narrower models.

    Each narrower model is traced again, and must group its channels as the full one does. Widths for which that fails,
    for example because `forward` hard-codes them, stay whole.

    Args:
        model: The full model, on the CPU.
        run_forward: Computes the loss of an example batch with a model.

    Attributes:
        groups: The groups of units that can be sliced.
        rejected: One sentence for each width that stays whole, with the reason.
    """

    def __init__(
        self, model: nn.Module, run_forward: Callable[[nn.Module], object], fractions: Sequence[float]
    ) -> None:
        self._model = model
        self._run_forward = run_forward
        self._fractions = sorted(set(fractions) - {1.0})
        self.groups: list[PrunableChannelGroup] = []
        self.rejected: list[str] = []
        if self._fractions:
            tracer = self._trace_channel_coupling(model)
            self._neuron_ids_by_tensor_dim = _neuron_ids_by_tensor_dim(tracer)
            self._keep_prunable_groups(_find_prunable_channel_groups(tracer))

    def num_kept_units(self, group: PrunableChannelGroup, fraction: float) -> int:
        """Return how many neurons, channels or heads of `group` a narrower sub-model keeps, at least one.

        Groups with equally many features are rounded alike, so that the hidden size stays heads times head size.
        """
        unit_counts = [other.num_units for other in self.groups if other.num_features == group.num_features]
        num_parts = math.gcd(*unit_counts)
        # Rounding up lets fractions that sum to 1 cover the layer. The margin is for products like 0.28 * 25.
        kept_parts = max(1, math.ceil(fraction * num_parts - 1e-9))
        return kept_parts * group.num_units // num_parts

    def build_submodel(self, fraction: float, rescale: bool = False) -> nn.Module:
        """Return a narrower copy of the model that keeps the first `fraction` of its neurons, channels and heads.

        Args:
            rescale: Scale up the inputs of linear and convolution layers that lost input features, as dropout does.
        """
        selection = self._slice_of_first_channels(fraction)
        replacements: dict[int, Any] = {}
        for name, full in named_float_tensors(self._model).items():
            part = full.detach()[selection.index(name)].clone()
            if isinstance(full, nn.Parameter):
                part = nn.Parameter(part, full.requires_grad)
            replacements[id(full)] = part
        # With these in its memo, deepcopy uses the slices in place of the full tensors, and tied weights stay tied.
        submodel = copy.deepcopy(self._model, replacements)
        for (name, full_module), module in zip(self._model.named_modules(), submodel.modules(), strict=True):
            _update_size_attributes(module, full_module, self._kept_head_fraction(name, fraction))
            if rescale and _fan_in(module) != _fan_in(full_module):
                factor = _fan_in(full_module) / _fan_in(module)
                module.register_forward_pre_hook(partial(_scale_input, factor))
        return submodel

    def _slice_of_first_channels(self, fraction: float) -> SubmodelSlice:
        units = {group: torch.arange(self.num_kept_units(group, fraction)) for group in self.groups}
        return SubmodelSlice(self._model, units)

    def _kept_head_fraction(self, module_name: str, fraction: float) -> float:
        """Return the fraction of a module's attention heads or normalization groups that a sub-model keeps."""
        prefix = f"{module_name}." if module_name else ""
        for group in self.groups:
            has_heads = group.num_features > group.num_units
            if has_heads and any(name.startswith(prefix) for name, _ in group.indices):
                return self.num_kept_units(group, fraction) / group.num_units
        return 1.0

    def _trace_channel_coupling(self, model: nn.Module) -> ChannelTracer:
        with preserved_buffers(model), fork_rng(0), torch.no_grad():
            tracer = ChannelTracer(named_float_tensors(model))
            with tracer:
                self._run_forward(model)
        return tracer

    def _keep_prunable_groups(self, candidates: list[PrunableChannelGroup]) -> None:
        """Set `groups` to all candidates if the sub-models work, and otherwise add them one width at a time."""
        self.groups = candidates
        if self._find_submodel_error() is None:
            return
        self.groups = []
        for width in dict.fromkeys(group.num_features for group in candidates):
            added = [group for group in candidates if group.num_features == width]
            failure = self._try_pruning_groups(added)
            if failure is None:
                continue
            without_heads = [group for group in added if group.num_units == width]
            self._try_pruning_groups(without_heads)
            unsliced = [group for group in added if group not in self.groups]
            name, _ = next(iter(unsliced[0].indices))
            self.rejected.append(f"the width {width} of {name} is not sliced: {failure}")

    def _try_pruning_groups(self, added: Sequence[PrunableChannelGroup]) -> str | None:
        """Also narrow the hidden dimensions `added` if all sub-models still work; otherwise return why they fail."""
        previous = self.groups
        self.groups = [*previous, *added]
        failure = self._find_submodel_error()
        if failure is not None:
            self.groups = previous
        return failure

    def _find_submodel_error(self) -> str | None:
        """Return why one of the narrowed copies of the model does not work, or None if all do."""
        for fraction in self._fractions:
            try:
                tracer = self._trace_channel_coupling(self.build_submodel(fraction))
                narrow_units = _neuron_ids_by_tensor_dim(tracer)
            except (RuntimeError, ValueError, IndexError, AssertionError) as error:
                return f"a narrower model raises {type(error).__name__} ({error})"
            for key, kept in self._slice_of_first_channels(fraction).kept.items():
                if len(kept) <= 1:  # a dimension of size 1 has no ids
                    continue
                expected_units = self._neuron_ids_by_tensor_dim[key][kept]
                if not _labels_equal_up_to_renaming(expected_units, narrow_units[key]):
                    return (
                        f"a narrower model groups the features of {key[0]} differently "
                        "(if they are attention heads, keep their number in an attribute named num_heads)"
                    )
        return None


def _neuron_ids_by_tensor_dim(tracer: ChannelTracer) -> dict[TensorDim, Tensor]:
    """Return the number of the neuron, channel or head to which each index of each tensor dimension belongs."""
    units = tracer.coupled_channel_groups()
    return {key: units[ids] for key, ids in tracer.ids_by_dim.items()}


def _find_prunable_channel_groups(tracer: ChannelTracer) -> list[PrunableChannelGroup]:
    """Group the neurons, channels or heads that span the same tensor dimensions and are read by another layer."""
    units = tracer.coupled_channel_groups()
    hidden: set[int] = set()
    for ids in tracer.input_dims:
        hidden.update(units[ids].tolist())
    hidden.discard(int(units[FIXED_CHANNEL_ID]))

    indices_by_unit: dict[int, dict[TensorDim, list[int]]] = defaultdict(dict)
    for key, ids in tracer.ids_by_dim.items():
        for index, unit in enumerate(units[ids].tolist()):
            if unit in hidden:
                indices_by_unit[unit].setdefault(key, []).append(index)

    # Units are interchangeable if they have equally many indices in each tensor dimension.
    units_by_signature: dict[object, list[dict[TensorDim, list[int]]]] = defaultdict(list)
    for indices in indices_by_unit.values():
        signature = tuple((key, len(values)) for key, values in indices.items())
        units_by_signature[signature].append(indices)

    groups = []
    for members in units_by_signature.values():
        if len(members) == 1:
            continue
        group_indices = {}
        for key in members[0]:
            group_indices[key] = torch.tensor([indices[key] for indices in members])
        groups.append(PrunableChannelGroup(group_indices))
    return groups


def _labels_equal_up_to_renaming(left: Tensor, right: Tensor) -> bool:
    """Return whether two vectors of labels are equal up to renaming the labels."""
    pairs = set(zip(left.tolist(), right.tolist(), strict=True))
    return len(pairs) == len(set(left.tolist())) == len(set(right.tolist()))


def _update_size_attributes(module: Any, full_module: nn.Module, head_fraction: float) -> None:
    """Make attributes like `num_heads` and `normalized_shape` agree with a module's narrowed parameters."""
    new_sizes = {}
    for full, part in zip(full_module.parameters(), module.parameters(), strict=True):
        for old_size, new_size in zip(full.shape, part.shape, strict=True):
            if old_size != new_size:
                new_sizes[old_size] = new_size
    for name, value in vars(module).items():
        if name == "normalized_shape":
            vars(module)[name] = tuple(new_sizes.get(size, size) for size in value)
        elif type(value) is not int:
            continue
        elif is_linear(module) and name in ("out_features", "nf"):  # "nf" is the name in GPT-2's Conv1D
            vars(module)[name] = module.weight.shape[output_dim(module)]
        elif _HEAD_COUNT_ATTRIBUTE.search(name):
            vars(module)[name] = max(1, round(value * head_fraction))
        elif _WIDTH_ATTRIBUTE.search(name):
            vars(module)[name] = new_sizes.get(value, value)


def _fan_in(module: Any) -> int:
    """Return the number of input features that a linear or convolution layer sums over, or 1 for other modules."""
    if is_linear(module):
        return int(module.weight.shape[1 - output_dim(module)])
    if isinstance(module, nn.ConvTranspose1d | nn.ConvTranspose2d | nn.ConvTranspose3d):
        return module.weight.shape[0] // module.groups
    if isinstance(module, nn.Conv1d | nn.Conv2d | nn.Conv3d):
        return module.weight.shape[1]
    return 1


def _scale_input(factor: float, module: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
    return (args[0] * factor, *args[1:])
