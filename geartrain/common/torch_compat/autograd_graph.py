"""Reads the structure of autograd graphs, and whether Python code would run during their backward pass."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.utils.hooks import RemovableHandle

_ACCUMULATE_GRAD = torch._C._functions.AccumulateGrad  # type: ignore[attr-defined]
_REDUCTION_MEAN = 1  # at::Reduction::Mean
_REDUCTION_SUM = 2  # at::Reduction::Sum


@dataclass(frozen=True)
class AutogradGraph:
    """The nodes that the backward pass of a tensor would run.

    Attributes:
        structure: The nodes' types, order of creation and edges. It says nothing about shapes.
        leaves: The tensors that would receive a gradient.
        node_types: The classes of the other nodes.
    """

    structure: tuple[Hashable, ...]
    leaves: list[Tensor]
    node_types: set[type]


def read_autograd_graph(root: Tensor, first_sequence_nr: int) -> AutogradGraph | None:
    """Return the graph of `root`, or None if a node is written in Python or is older than `first_sequence_nr`."""
    if root.grad_fn is None:
        return None
    structure: list[Any] = []
    leaves = []
    node_types = set()
    nodes: list[Any] = [root.grad_fn]
    positions = {root.grad_fn: 0}
    for node in nodes:  # grows as nodes are found
        node_type = type(node)
        if node_type is _ACCUMULATE_GRAD:
            leaves.append(node.variable)
            structure.append(node_type)
            continue
        age = node._sequence_nr() - first_sequence_nr
        if age < 0:
            return None
        node_types.add(node_type)
        structure += (node_type, age)
        for child, input_nr in node.next_functions:
            if child is None:
                structure.append(None)
                continue
            position = positions.setdefault(child, len(nodes))
            if position == len(nodes):
                nodes.append(child)
            structure += (position, input_nr)
    if any(issubclass(node_type, BackwardCFunction) for node_type in node_types):
        return None
    return AutogradGraph(tuple(structure), leaves, node_types)


def is_summed_criterion(node: Any) -> bool:
    """Return whether an autograd node is that of a loss function with `reduction="sum"`."""
    return getattr(node, "_saved_reduction", None) == _REDUCTION_SUM


def summed_shape(node: Any) -> tuple[int, ...] | None:
    """Return the shape of the input, if an autograd node is that of `sum`."""
    if not node.name().startswith("SumBackward"):
        return None
    return tuple(node._saved_self_sym_sizes)


def constant_operand(node: Any) -> float | None:
    """Return the operand of a scalar product or quotient that needs no gradient, if there is one."""
    inputs = [child for child, _ in node.next_functions]
    if inputs[0] is None:
        return _as_float(node._saved_self)
    if len(inputs) == 1 or inputs[1] is None:
        return _as_float(node._saved_other)
    return None


def _as_float(saved: Tensor | float) -> float:
    """A Python number is saved as a tensor whose `item` fails under a dispatch mode. `tolist` calls no operator."""
    if type(saved) is Tensor and saved.is_cpu and saved.dim() == 0:
        return float(cast(float, saved.tolist()))
    return float(saved)


def output_shape(node: Any, index: int = 0) -> tuple[int, ...]:
    """Return the shape of a result of an autograd node's forward operation. That of a nested tensor is empty."""
    metadata = node._input_metadata[index]
    return () if metadata.is_nested_tensor else tuple(metadata.shape)


def mean_denominator(node: Any) -> float | None:
    """Return the number of items, or their total weight, if an autograd node is that of a mean or a mean loss."""
    is_mean_criterion = getattr(node, "_saved_reduction", None) == _REDUCTION_MEAN
    if is_mean_criterion and node.name().startswith("NllLoss"):
        return float(node._saved_total_weight)
    if not is_mean_criterion and not node.name().startswith("MeanBackward"):
        return None
    child, index = next(edge for edge in node.next_functions if edge[0] is not None)
    return math.prod(output_shape(child, index))


def loss_denominator(loss: Tensor) -> float | None:
    """Return what the first term of a scalar loss divides its sum by, such as its tokens, if its graph shows that."""
    for node in scalar_nodes(loss):
        for count in (mean_denominator(node), divisor_of_sum(node)):
            if count is not None:
                return count
    return None


def scalar_nodes(loss: Tensor) -> list[Any]:
    """Return the arithmetic that ends the loss, down to the reductions of its terms."""
    nodes: list[Any] = [] if loss.grad_fn is None else [loss.grad_fn]
    visited = set(nodes)
    for node in nodes:  # grows as nodes are found
        for child, index in node.next_functions:
            if child is not None and child not in visited and math.prod(output_shape(child, index)) == 1:
                visited.add(child)
                nodes.append(child)
    return nodes


def divisor_of_sum(node: Any) -> float | None:
    """Return the divisor, if an autograd node divides a sum by a constant."""
    if not node.name().startswith("DivBackward"):
        return None
    dividend = node.next_functions[0][0]
    if dividend is None or not (is_summed_criterion(dividend) or summed_shape(dividend)):
        return None
    return constant_operand(node)


def gradient_hooks(leaf: Any) -> list[Callable[..., Any]]:
    """Return the hooks that run before and after the gradient of a leaf tensor is accumulated."""
    hooks: list[Callable[..., Any]] = []
    if leaf._backward_hooks:
        hooks += leaf._backward_hooks.values()
    if leaf._post_accumulate_grad_hooks:
        hooks += leaf._post_accumulate_grad_hooks.values()
    return hooks


def num_registered_hooks() -> int:
    """Return how many hooks this process has registered so far, on tensors, autograd nodes and modules."""
    return RemovableHandle.next_id


def has_saved_tensors_hooks() -> bool:
    """Return whether this thread is inside `saved_tensors_hooks`, as under activation checkpointing."""
    return torch._C._autograd._top_saved_tensors_default_hooks(True) is not None
