"""Sharded updates: a rank sums the gradients of its shard in a fixed order and updates it with its own optimizer."""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.training.core.backward import step_in_place
from geartrain.training.core.buckets import BucketLayout, even_split_offsets, is_gradient_unused, trainable_parameters
from geartrain.training.core.optimizer_step import OptimizerStep
from geartrain.training.core.shardability import OptimizerScope, check_optimizer_shardable
from geartrain.training.task.definition import Task

PartitionMode = Literal["even", "tensors"]


def assign_tensors_to_shards(num_tensors: int, num_shards: int) -> list[list[int]]:
    """Assign tensor indices to shards round-robin, in registration order."""
    return [list(range(shard, num_tensors, num_shards)) for shard in range(num_shards)]


def shard_sizes(numels: Sequence[int], num_shards: int, mode: PartitionMode) -> list[int]:
    """Return the element count of each shard, given the element count of each tensor."""
    if mode == "tensors":
        return [
            sum(numels[index] for index in indices) for indices in assign_tensors_to_shards(len(numels), num_shards)
        ]
    offsets = even_split_offsets(sum(numels), num_shards)
    return [end - begin for begin, end in itertools.pairwise(offsets)]


def tensor_indices_per_shard(numels: Sequence[int], sizes: Sequence[int]) -> list[range]:
    """Return the indices of the tensors that overlap each consecutive shard of `sizes` elements."""
    ends = list(itertools.accumulate(numels, initial=0))
    return [
        range(bisect_right(ends, begin) - 1, bisect_left(ends, end)) if begin < end else range(0)
        for begin, end in itertools.pairwise(itertools.accumulate(sizes, initial=0))
    ]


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
        order = [index for indices in assign_tensors_to_shards(len(parameters), num_shards) for index in indices]
        parameters = [parameters[index] for index in order]
    offsets = [0]
    for size in sizes:
        offsets.append(offsets[-1] + size)
    return BucketLayout(tuple(parameters), tuple(offsets))


def sum_in_fixed_order(parts: Sequence[Tensor], into: int) -> None:
    """Sum the tensors `parts` into `parts[into]`, always left to right so that rounding is reproducible.

    To avoid allocating memory, the tensors before index `into` are used to hold partial sums.
    """
    for earlier, part in itertools.pairwise(parts[: into + 1]):
        part.add_(earlier)  # a sum of two does not depend on their order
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
        is_whole = self.parameter.shape == self.source_shape
        return self.source_name if is_whole else f"{self.source_name}[{self.span.start}:{self.span.stop}]"

    def slice_optimizer_state(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Slice the full parameter's optimizer state to this part of it. Scalars, such as the step count, are
        copied.
        """
        selected = dict(state)
        for key, value in state.items():
            if isinstance(value, Tensor):
                is_elementwise = value.dim() and value.numel() == self.source_shape.numel()
                selected[key] = (
                    value.flatten()[self.span].view_as(self.parameter) if is_elementwise else value
                ).clone()
        return selected


class ShardOptimizer(OptimizerStep):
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
        # `TaskBackward` reports an overflow as unused parameters
        self.shards = shards
        self.scaler = None
        self._slices = dict(_slice_parameters(model, layout, shards))
        replacements: dict[nn.Parameter, list[nn.Parameter]] = {}
        for part in self._all_parameter_slices():
            source = self._named_parameters[part.source_name]
            replacements.setdefault(source, []).append(part.parameter)
            if source in self.optimizer.state:  # Adagrad creates its state in the constructor
                self.optimizer.state[part.parameter] = part.slice_optimizer_state(self.optimizer.state[source])
        self.replace_parameters(replacements)
        self._named_parameters = {part.name: part.parameter for part in self._all_parameter_slices()}
        self._group_index = {p: k for k, group in enumerate(self.optimizer.param_groups) for p in group["params"]}

    def _all_parameter_slices(self) -> Iterator[_ParameterSlice]:
        return itertools.chain.from_iterable(self._slices.values())

    def load_gradients(self) -> None:
        """Point `.grad` of each local parameter slice at its reduced gradient, or set None if no worker used it."""
        for shard in self.shards:
            self._load_shard_gradients(shard)

    def _load_shard_gradients(self, shard: int) -> None:
        slices = self._slices[shard]
        (_, gradient) = self.shards[shard]
        with uncharged():  # the first element rules out most slices, with one device synchronization for all
            firsts = [1] * len(slices) if gradient.is_meta else gradient[[part.offset for part in slices]].tolist()
        for part, first in zip(slices, firsts, strict=True):
            may_be_unused = first == 0 and math.copysign(1, first.real) < 0
            part.parameter.grad = None if may_be_unused and is_gradient_unused(part.gradient) else part.gradient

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
        groups = self.optimizer.param_groups
        parameters = [part.parameter for part in self._slices[shard]]
        self.optimizer.param_groups = [
            {**group, "params": [p for p in parameters if self._group_index.get(p) == index]}
            for index, group in enumerate(groups)
        ]
        step_in_place(self.optimizer)
        self.optimizer.param_groups = groups

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load this rank's saved optimizer state, or its part of a full state from `merge_shard_states`."""
        saved = state["state"]
        if state.get("merged"):
            parts = [part for part in self._all_parameter_slices() if part.source_name in saved]
            saved = {part.name: part.slice_optimizer_state(saved[part.source_name]) for part in parts}
        groups = zip(state["param_groups"], self.state_dict()["param_groups"], strict=True)
        param_groups = [{**group, "params": own["params"]} for group, own in groups]
        super().load_state_dict({**state, "state": saved, "param_groups": param_groups})
        # A group without a slice here must keep up too, because a resize may take its hyperparameters from this rank.
        for group, options in zip(self.optimizer.param_groups, param_groups, strict=True):
            if not group["params"]:
                group.update(options, **({"param_names": []} if "param_names" in group else {}))


def _slice_parameters(
    model: nn.Module, layout: BucketLayout, shards: Mapping[int, tuple[Tensor, Tensor]]
) -> Iterator[tuple[int, list[_ParameterSlice]]]:
    """Yield each shard's index and the parameter slices in it. A parameter that is not split keeps its shape."""
    names = {parameter: name for name, parameter in model.named_parameters()}
    numels = [parameter.numel() for parameter in layout.parameters]
    bounds = layout.slices()
    starts = list(itertools.accumulate(numels, initial=0))
    overlaps = tensor_indices_per_shard(numels, [bound.stop - bound.start for bound in bounds])
    for shard, buffers in shards.items():
        slices = []
        for index in (index for index in overlaps[shard] if numels[index]):
            source = layout.parameters[index]
            start = starts[index]
            bound = bounds[shard]
            span = slice(max(bound.start - start, 0), min(bound.stop - start, numels[index]))
            offset = start + span.start - bound.start
            size = span.stop - span.start
            shape = source.shape if size == numels[index] else (size,)
            values, gradient = (buffer[offset : offset + size].view(shape) for buffer in buffers)
            slices.append(_ParameterSlice(source.shape, names[source], span, offset, nn.Parameter(values), gradient))
        yield shard, slices


def merge_shard_states(states: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Concatenate the optimizer states of all shards, in order, so that they can be loaded with another sharding."""
    parts: dict[str, list[dict[str, Any]]] = {}
    for state in states:
        for name, values in state["state"].items():
            parts.setdefault(name.partition("[")[0], []).append(values)

    def merge(values: list[Any]) -> Any:
        return torch.cat(values) if isinstance(values[0], Tensor) and values[0].dim() else values[0]

    merged = {name: {key: merge([part[key] for part in group]) for key in group[0]} for name, group in parts.items()}
    return {**states[0], "state": merged, "merged": True}
