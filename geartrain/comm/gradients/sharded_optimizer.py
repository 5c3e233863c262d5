"""Sharded updates: a rank sums the gradients of its shard in a fixed order and updates it with its own optimizer."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.comm.gradients.shards import (
    PartitionMode,
    assign_tensors_to_shards,
    shard_sizes,
    tensor_indices_per_shard,
)
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.core.gradients.backward import step_in_place
from geartrain.core.gradients.buckets import BucketLayout, is_gradient_unused, trainable_parameters
from geartrain.core.optim.hyperparameters import CONFIGURATION_KEY
from geartrain.core.optim.optimizer_scope import OptimizerScope
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.optim.shardability import check_optimizer_shardable
from geartrain.core.task.definition import Task


def shard_layout(model: nn.Module, num_shards: int, mode: PartitionMode) -> BucketLayout:
    """Return a flat layout of the trainable parameters with one bucket per shard.

    Raises:
        StrategyError: Unless the parameters share one dtype and device.
    """
    parameters = trainable_parameters(model)
    kinds = {(parameter.dtype, parameter.device) for parameter in parameters}
    if len(kinds) != 1:
        description = ", ".join(sorted(f"{dtype} on {device}" for dtype, device in kinds)) or "no trainable parameter"
        raise StrategyError(
            f"sharded updates need trainable parameters of one dtype on one device; the model has {description}.\n"
            "  use ddp, which keeps a bucket for each"
        )
    sizes = shard_sizes([parameter.numel() for parameter in parameters], num_shards, mode)
    if mode == "tensors":
        # Reorder the parameters so that each shard is contiguous.
        reordered: list[nn.Parameter] = []
        for indices in assign_tensors_to_shards(len(parameters), num_shards):
            reordered.extend(parameters[index] for index in indices)
        parameters = reordered
    offsets = itertools.accumulate(sizes, initial=0)
    return BucketLayout(tuple(parameters), tuple(offsets))


def sum_in_fixed_order(parts: Sequence[Tensor], into: int) -> None:
    """Sum the tensors `parts` into `parts[into]`, always left to right so that rounding is reproducible.

    To avoid allocating memory, the tensors before index `into` are used to hold partial sums.
    """
    for earlier, part in itertools.pairwise(parts[: into + 1]):
        part.add_(earlier)  # Addition is commutative, so this rounds like `earlier + part`.
    for part in parts[into + 1 :]:
        parts[into].add_(part)


@dataclass(frozen=True, eq=False)
class _ParameterSlice:
    """The part of a model parameter that falls into one optimizer shard.

    It covers the elements `span` of the flattened parameter, and starts at `offset` in the shard's value and gradient
    buffers.
    """

    source_shape: torch.Size
    source_name: str
    span: slice
    offset: int
    parameter: nn.Parameter
    gradient: Tensor

    @property
    def name(self) -> str:
        if self.parameter.shape == self.source_shape:
            return self.source_name
        return f"{self.source_name}[{self.span.start}:{self.span.stop}]"

    def slice_optimizer_state(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return this slice's part of the parameter's optimizer state. Scalars, such as the step count, are copied."""
        sliced = dict(state)
        for key, value in state.items():
            if not isinstance(value, Tensor):
                continue
            is_elementwise = value.dim() > 0 and value.numel() == self.source_shape.numel()
            if is_elementwise:
                value = value.flatten()[self.span].view_as(self.parameter)
            sliced[key] = value.clone()
        return sliced


class FlatShardOptimizer(OptimizerStep):
    """Runs the task's optimizer on flat shards of the parameters.

    The optimizer is built for the real model and then moved to the slices, so each slice keeps the hyperparameters
    and the schedule of its parameter.

    Args:
        layout: The flat layout of `model`, with one bucket per shard.
        shards: For each shard of this rank, by index: its 1-D values, which are updated in place, and the buffer that
            holds its reduced gradient. Also an attribute.
        scope: What the split requires of the optimizer.
        norm_group: The ranks that hold all shards.

    Raises:
        StrategyError: If the optimizer does not support `scope`.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        layout: BucketLayout,
        shards: Mapping[int, tuple[Tensor, Tensor]],
        scope: OptimizerScope,
        norm_group: dist.ProcessGroup | None = None,
    ) -> None:
        super().__init__(task, model, norm_group=norm_group)
        check_optimizer_shardable(self.optimizer, scope, "this strategy")
        self.shards = shards
        # The loss scale stays with `TaskBackward`, which reports an overflow as unused parameters.
        self.scaler = None
        self._slices = _slice_parameters(model, layout, shards)
        replacements: dict[nn.Parameter, list[nn.Parameter]] = {}
        for part in self._all_parameter_slices():
            source = self._named_parameters[part.source_name]
            replacements.setdefault(source, []).append(part.parameter)
            if source in self.optimizer.state:  # Adagrad creates its state in the constructor
                self.optimizer.state[part.parameter] = part.slice_optimizer_state(self.optimizer.state[source])
        self.replace_parameters(replacements)
        self._named_parameters = {part.name: part.parameter for part in self._all_parameter_slices()}
        self._group_index: dict[nn.Parameter, int] = {}
        for index, group in enumerate(self.optimizer.param_groups):
            for parameter in group["params"]:
                self._group_index[parameter] = index

    def _all_parameter_slices(self) -> Iterator[_ParameterSlice]:
        return itertools.chain.from_iterable(self._slices.values())

    def load_gradients(self) -> None:
        """Point `.grad` of each local parameter slice at its reduced gradient, or set None if no worker used it."""
        for shard in self.shards:
            self._load_shard_gradients(shard)

    def _load_shard_gradients(self, shard: int) -> None:
        slices = self._slices[shard]
        _, gradient = self.shards[shard]
        # The gradient of a parameter that no worker used is all -0.0. Reading the first elements rules out most slices,
        # with one device synchronization for all of them.
        if gradient.is_meta:
            first_elements = [1.0] * len(slices)
        else:
            with untimed():
                first_elements = gradient[[part.offset for part in slices]].tolist()
        for part, first in zip(slices, first_elements, strict=True):
            is_negative_zero = first == 0 and math.copysign(1, first.real) < 0
            if is_negative_zero and is_gradient_unused(part.gradient):
                part.parameter.grad = None
            else:
                part.parameter.grad = part.gradient

    def clip_and_step(self, lr_factor: float = 1.0) -> None:
        """Clip the gradients and step the optimizer on this rank's shards, at `lr_factor` times the learning rates.

        The learning-rate schedule is advanced separately, by `advance_lr_schedule`.
        """
        self.load_gradients()
        self.clip()
        self._multiply_learning_rates(lr_factor)
        self.update()
        self._multiply_learning_rates(1 / lr_factor)

    def step_shard(self, shard: int) -> None:
        """Step the optimizer on one shard. Only correct if the update does not need the other shards' gradients."""
        self._load_shard_gradients(shard)
        parameters = [part.parameter for part in self._slices[shard]]
        # Show the optimizer only this shard's parameters. The others may still hold gradients.
        all_groups = self.optimizer.param_groups
        shard_groups = []
        for index, group in enumerate(all_groups):
            members = [parameter for parameter in parameters if self._group_index.get(parameter) == index]
            shard_groups.append({**group, "params": members})
        self.optimizer.param_groups = shard_groups
        step_in_place(self.optimizer)
        self.optimizer.param_groups = all_groups

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load this rank's saved optimizer state, or its part of a full state from `merge_shard_states`."""
        parameter_states = state["state"]
        if state.get("merged"):
            parameter_states = {}
            for part in self._all_parameter_slices():
                if part.source_name in state["state"]:
                    parameter_states[part.name] = part.slice_optimizer_state(state["state"][part.source_name])

        # The saved groups may list the slices of another sharding, so take only their hyperparameters.
        param_groups = []
        for saved_group, current_group in zip(state["param_groups"], self.state_dict()["param_groups"], strict=True):
            param_groups.append({**saved_group, "params": current_group["params"]})
        state = {**state, "state": parameter_states, "param_groups": param_groups}
        # Groups match by position, which also finds the changes to those without a slice here.
        state = self._with_changed_hyperparameters(state, [[group] for group in param_groups])
        super().load_state_dict(state)

        # A group without a slice here must keep up too, because a resize may take its hyperparameters from this rank.
        for group, options in zip(self.optimizer.param_groups, state["param_groups"], strict=True):
            if group["params"]:
                continue
            has_names = "param_names" in group
            group.update(options)
            del group[CONFIGURATION_KEY]
            if has_names:
                group["param_names"] = []


def _slice_parameters(
    model: nn.Module, layout: BucketLayout, shards: Mapping[int, tuple[Tensor, Tensor]]
) -> dict[int, list[_ParameterSlice]]:
    """Return the parameter slices in each shard. A parameter that is not split keeps its shape."""
    names = {parameter: name for name, parameter in model.named_parameters()}
    numels = [parameter.numel() for parameter in layout.parameters]
    starts = list(itertools.accumulate(numels, initial=0))
    bounds = layout.slices()
    tensor_indices = tensor_indices_per_shard(numels, [bound.stop - bound.start for bound in bounds])

    slices: dict[int, list[_ParameterSlice]] = {}
    for shard, (shard_values, shard_gradient) in shards.items():
        bound = bounds[shard]
        slices[shard] = []
        for index in tensor_indices[shard]:
            if numels[index] == 0:
                continue
            source = layout.parameters[index]
            start = starts[index]
            span = slice(max(bound.start - start, 0), min(bound.stop - start, numels[index]))
            offset = start + span.start - bound.start
            size = span.stop - span.start
            shape = source.shape if size == numels[index] else (size,)
            # Views, so that the optimizer updates the shard's buffer in place.
            parameter = nn.Parameter(shard_values[offset : offset + size].view(shape))
            gradient = shard_gradient[offset : offset + size].view(shape)
            slices[shard].append(_ParameterSlice(source.shape, names[source], span, offset, parameter, gradient))
    return slices


def merge_shard_states(states: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Concatenate the optimizer states of all shards, in order, so that they can be loaded with another sharding."""
    slice_states: dict[str, list[dict[str, Any]]] = {}
    for state in states:
        for slice_name, slice_state in state["state"].items():
            name = slice_name.partition("[")[0]  # See `_ParameterSlice.name`.
            slice_states.setdefault(name, []).append(slice_state)

    merged: dict[str, dict[str, Any]] = {}
    for name, parts in slice_states.items():
        merged[name] = {}
        for key, first in parts[0].items():
            if isinstance(first, Tensor) and first.dim() > 0:
                merged[name][key] = torch.cat([part[key] for part in parts])
            else:  # Scalars, such as the step count, are not sharded.
                merged[name][key] = first
    return {**states[0], "state": merged, "merged": True}
