"""Sharded updates: a rank sums the gradients of its shard in a fixed order and updates it with its own optimizer."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, Literal

import torch
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.training.core.buckets import BucketLayout, even_split_offsets, trainable_parameters
from geartrain.training.task.definition import Task

PartitionMode = Literal["even", "tensors"]

# Each element's update depends on that element's gradients alone, so a slice may be updated on its own.
_ELEMENTWISE = (
    torch.optim.ASGD,
    torch.optim.Adadelta,
    torch.optim.Adagrad,
    torch.optim.Adam,
    torch.optim.Adamax,
    torch.optim.AdamW,
    torch.optim.NAdam,
    torch.optim.RAdam,
    torch.optim.RMSprop,
    torch.optim.Rprop,
    torch.optim.SGD,
)


def assign_tensors(num_tensors: int, num_shards: int) -> list[list[int]]:
    """Assign tensor indices to shards round-robin, in registration order."""
    return [list(range(shard, num_tensors, num_shards)) for shard in range(num_shards)]


def shard_sizes(numels: Sequence[int], num_shards: int, mode: PartitionMode) -> list[int]:
    """Return the element count of each shard, given the element count of each tensor."""
    if mode == "tensors":
        return [sum(numels[index] for index in indices) for indices in assign_tensors(len(numels), num_shards)]
    offsets = even_split_offsets(sum(numels), num_shards)
    return [end - begin for begin, end in itertools.pairwise(offsets)]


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
            f"sharded updates need trainable parameters of one data type on one device; the model has {description}.\n"
            "  use synchronous, which keeps a bucket for each"
        )
    sizes = shard_sizes([parameter.numel() for parameter in parameters], num_shards, mode)
    if mode == "tensors":
        order = [index for indices in assign_tensors(len(parameters), num_shards) for index in indices]
        parameters = [parameters[index] for index in order]
    offsets = [0]
    for size in sizes:
        offsets.append(offsets[-1] + size)
    return BucketLayout(tuple(parameters), tuple(offsets))


def add_in_order(parts: Sequence[Tensor], into: int) -> None:
    """Sum `parts` left to right into `parts[into]`, overwriting the earlier entries."""
    for earlier, part in itertools.pairwise(parts[: into + 1]):
        part.add_(earlier)  # a sum of two does not depend on their order
    for part in parts[into + 1 :]:
        parts[into].add_(part)


class ShardOptimizer:
    """Runs the task's optimizer on one flat shard of the parameters.

    Args:
        task: Creates the optimizer.
        flat: 1-D shard values, updated in place.
        gradient: 1-D buffer for the shard's gradient.
        shapes: Shapes of the tensors in the shard. None if it may split tensors, which requires an elementwise
            optimizer.
    """

    def __init__(self, task: Task, flat: Tensor, gradient: Tensor, shapes: Sequence[torch.Size] | None = None) -> None:
        self.gradient, param_shapes = gradient, [flat.shape] if shapes is None else list(shapes)
        parameters = [nn.Parameter(view) for view in _unflatten(flat, param_shapes)]
        for parameter, view in zip(parameters, _unflatten(gradient, param_shapes), strict=True):
            parameter.grad = view
        self.optimizer = task.build_optimizer(torch.nn.ParameterList(parameters))
        if isinstance(self.optimizer, torch.optim.LBFGS) or (shapes is None and not _is_elementwise(self.optimizer)):
            raise StrategyError(
                f"{type(self.optimizer).__name__} does not update element by element; shards cannot be updated apart.\n"
                "  use synchronous, or parameter_server:partition=tensors where whole tensors are enough for it"
            )

    def apply(self, lr_scale: float = 1.0) -> None:
        """Take an optimizer step with `gradient`, multiplying the learning rate by `lr_scale`."""
        groups = self.optimizer.param_groups if lr_scale != 1 else []
        base_lrs: list[Any] = [group.get("lr") for group in groups]
        for group, lr in zip(groups, base_lrs, strict=True):
            group["lr"] = lr * lr_scale
        self.optimizer.step()
        for group, lr in zip(groups, base_lrs, strict=True):
            group["lr"] = lr

    def state_dict(self) -> dict[str, Any]:
        return self.optimizer.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.optimizer.load_state_dict(state)


def reshard_evenly(states: Sequence[dict[str, Any] | None], index: int, num_shards: int) -> dict[str, Any]:
    """Return the optimizer state of shard `index` after resharding into `num_shards` even shards.

    Per-element state is concatenated and split again. Scalar state, such as the step count, is replicated.

    Args:
        states: `ShardOptimizer.state_dict()` of each old shard in order, or None for an empty shard.
    """
    nonempty = [state for state in states if state is not None]
    new_state: dict[str, Any] = {}
    for name, value in nonempty[0]["state"].get(0, {}).items():
        if not isinstance(value, Tensor) or value.dim() == 0:
            new_state[name] = value
            continue
        if value.dim() != 1:
            raise StrategyError(f"{name!r}, which the optimizer keeps, is not one number for each element of a shard")
        full = torch.cat([state["state"][0][name] for state in nonempty])
        offsets = even_split_offsets(full.numel(), num_shards)
        new_state[name] = full[offsets[index] : offsets[index + 1]].clone()
    return {**nonempty[0], "state": {0: new_state} if new_state else {}}


def _unflatten(flat: Tensor, shapes: Sequence[torch.Size]) -> list[Tensor]:
    """Split `flat` into views with the given shapes."""
    parts = flat.split([shape.numel() for shape in shapes])
    return [part.view(shape) for part, shape in zip(parts, shapes, strict=True)]


def _is_elementwise(optimizer: torch.optim.Optimizer) -> bool:
    # Third-party optimizers cannot be checked, so they are assumed to be elementwise.
    is_builtin = type(optimizer).__module__.startswith("torch.optim")
    return isinstance(optimizer, _ELEMENTWISE) or not is_builtin
