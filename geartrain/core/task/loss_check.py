"""Recognizes losses whose gradient would change if their batch were divided among workers.

A user's loop cannot be asked for the loss of another batch, so the tests read the autograd graphs of the losses that it
computes anyway. They run no forward or backward pass. In doubt they find nothing, as for a compiled loss.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from torch import Tensor, nn

from geartrain.common.torch_compat.autograd_graph import (
    constant_factor,
    constant_operand,
    divisor_of_sum,
    is_python_function,
    is_summed_criterion,
    mean_denominator,
    output_shape,
    scalar_nodes,
    summed_shape,
    viewed_tensor,
)

NUM_CHECKED_PASSES = 12
"""How many losses a loop shows to `LossCheck`. Chosen, so that some of them have equally many samples."""

VARYING_COUNT = (
    "the loss is a mean over a varying number of items, such as tokens, but the workers are weighted by their samples, "
    "so the update differs from that of one process"
)

_PASSES_TERMS = ("AddBackward", "SubBackward", "RsubBackward", "NegBackward", "ToCopyBackward", "CloneBackward")
_MIN_FACTOR = 0.5  # a smaller one may be the reciprocal of a count
_PRODUCTS = ("MmBackward", "AddmmBackward", "BmmBackward")
_DISTANCES = ("CdistBackward", "EuclideanDistBackward")
_BROADCASTS = ("AddBackward", "SubBackward", "MulBackward", "DivBackward", "ExpandBackward")
_OTHER_LAYERS = ("Convolution", "Embedding", "Index", "Linear", "Rnn", "Lstm")
_MAX_VIEWS = 3  # of each sample, such as an anchor, a positive and a negative


class LossCheck:
    """Examines the losses of one model before their backward passes. Some findings take several batches.

    Each method takes a scalar loss and the number of samples over which it was computed.

    Args:
        num_microbatches: The loop may divide a summed loss by this.
    """

    def __init__(self, model: nn.Module, num_microbatches: int = 1) -> None:
        self._model = model
        self._num_microbatches = num_microbatches
        self._parameter_shapes = {tuple(parameter.shape) for parameter in model.parameters()}
        # A term or an operand is identified by its position in the graph and by the size of that.
        self._divisors = defaultdict[tuple[int, int], set[tuple[int, float]]](set)
        self._counts = defaultdict[tuple[int, int, int], set[float]](set)
        self._checksums: dict[tuple[int, int], float] = {}

    # --- sums ---

    def is_sum(self, loss: Tensor, num_samples: int) -> bool:
        """Return whether the loss adds up its samples, and does not divide the result by their number."""
        if num_samples < 2:  # the sum of one sample is also its mean
            return False
        return self._has_undivided_sum(loss, num_samples) or self._has_fixed_divisor(loss, num_samples)

    def _has_undivided_sum(self, loss: Tensor, num_samples: int) -> bool:
        nodes: list[Any] = [loss.grad_fn]
        visited = set()
        while nodes:
            node = nodes.pop()
            if node is None or node in visited:
                continue
            visited.add(node)
            if self._sums_samples(node, num_samples):
                return True
            if self._keeps_sum(node, num_samples):
                nodes += _children(node)
        return False

    def _has_fixed_divisor(self, loss: Tensor, num_samples: int) -> bool:
        """Whether a sum has been divided by the same number in batches of different sizes."""
        nodes = scalar_nodes(loss)
        for position, node in enumerate(nodes):
            divisor = divisor_of_sum(node)
            if divisor is None or not self._sums_samples(_children(node)[0], num_samples):
                continue
            seen = self._divisors[position, len(nodes)]
            seen.add((num_samples, divisor))
            if len(seen) > 1 and all(other == divisor for _, other in seen):
                return True
        return False

    def _sums_samples(self, node: Any, num_samples: int) -> bool:
        if is_summed_criterion(node):
            return True
        shape = summed_shape(node)
        if not shape or shape[0] % num_samples != 0:
            return False
        if shape in self._parameter_shapes and not _find_activations(_nodes_from_leaves(node)):  # a weight penalty
            return False
        return not _children(node)[0].name().startswith("DivBackward")

    def _keeps_sum(self, node: Any, num_samples: int) -> bool:
        name: str = node.name()
        if name.startswith("MulBackward"):
            factor = abs(constant_operand(node) or 0.0)
            return factor >= _MIN_FACTOR and not math.isclose(factor * num_samples, 1)
        if name.startswith("DivBackward"):
            divisor = constant_operand(node)
            return divisor is not None and divisor in (1, self._num_microbatches) and divisor % num_samples != 0
        return name.startswith(_PASSES_TERMS)

    # --- means over tokens ---

    def has_varying_count(self, loss: Tensor, num_samples: int) -> bool:
        """Return whether the loss is a mean over items, such as tokens, of which some samples have more than others."""
        nodes = scalar_nodes(loss)
        for position, node in enumerate(nodes):
            count = mean_denominator(node) or divisor_of_sum(node)
            if count is None or not math.isfinite(count):
                continue
            counts = self._counts[position, len(nodes), num_samples]
            counts.add(count)
            # If all counts are multiples, each batch may have its own image size or length, which is harmless.
            has_unequal_samples = num_samples == 1 or any(other % num_samples for other in counts)
            if len(counts) > 1 and has_unequal_samples:
                return True
        return False

    # --- pairs of samples ---

    def couples_samples(self, loss: Tensor, num_samples: int) -> bool:
        """Return whether the loss compares the samples with each other, as with in-batch negatives.

        It then has a table with a row and a column for each sample, or a covariance over the samples. A layer may be
        as wide as the batch by chance, so both sides must come from the data. Batch statistics do not count.
        """
        if num_samples < 2:
            return False
        nodes = _nodes_from_leaves(loss.grad_fn)
        activations = _find_activations(nodes)
        if _broadcasts_both_ways(nodes, activations, num_samples):
            return True
        for position, node in enumerate(nodes):
            if not node.name().startswith(_PRODUCTS + _DISTANCES):
                continue
            operands = _children(node)[-2:]
            shape = output_shape(node)
            if len(shape) < 2 or math.prod(shape[:-2]) > 1:  # a batched product stays within each sample
                continue
            is_table = _is_table(shape[-2:], num_samples)
            has_two_activations = all(operand in activations for operand in operands)
            if has_two_activations and (is_table or _is_covariance(node, num_samples)):
                return True
            has_activation = any(operand in activations for operand in operands)
            if is_table and has_activation and self._is_data(constant_factor(node), (position, len(nodes))):
                return True
        return False

    def _is_data(self, constant: Tensor | None, key: tuple[int, int]) -> bool:
        """Whether an operand without a gradient has changed since an earlier batch, which a frozen weight does not."""
        if constant is None:
            return False
        base = viewed_tensor(constant)
        if isinstance(base, nn.Parameter) or any(base is buffer for buffer in self._model.buffers()):
            return False
        checksum = constant.float().sum().nan_to_num().item()
        return self._checksums.setdefault(key, checksum) != checksum


def _children(node: Any) -> list[Any]:
    """Return the nodes of the operands, with None for those that need no gradient."""
    return [child for child, _ in node.next_functions]


def _operand_shapes(node: Any) -> Iterator[tuple[Any, tuple[int, ...]]]:
    for child, index in node.next_functions:
        if child is not None:
            yield child, output_shape(child, index)


def _nodes_from_leaves(root: Any) -> list[Any]:
    """Return all nodes of a graph, each after its operands."""
    ordered = []
    visited = set()
    pending: list[tuple[Any, bool]] = [(root, False)]
    while pending:
        node, has_operands = pending.pop()
        if has_operands:
            ordered.append(node)
        elif node is not None and node not in visited:
            visited.add(node)
            pending.append((node, True))
            pending += [(child, False) for child in _children(node)]
    return ordered


def _find_activations(nodes: list[Any]) -> set[Any]:
    """Return the nodes that follow a layer. The others only transform weights, for example by normalizing them."""
    activations = set()
    for node in nodes:
        children = _children(node)
        if node.name().startswith(_PRODUCTS):
            is_layer = None in children[-2:]
        elif is_python_function(node):  # a compiled model has several parameters, and a quantized weight has one
            is_layer = len(children) - children.count(None) > 1
        else:
            is_layer = any(kind in node.name() for kind in _OTHER_LAYERS)
        if is_layer or any(child in activations for child in children):
            activations.add(node)
    return activations


def _is_table(shape: tuple[int, ...], num_samples: int) -> bool:
    sizes = [views * num_samples for views in range(1, _MAX_VIEWS + 1)]
    return len(shape) >= 2 and shape[0] in sizes and shape[1] in sizes


def _is_covariance(node: Any, num_samples: int) -> bool:
    *_, (_, left), (_, right) = _operand_shapes(node)
    return left[-2:] == (right[-1], num_samples) and right[-2] == num_samples


def _broadcasts_both_ways(nodes: list[Any], activations: set[Any], num_samples: int) -> bool:
    """Whether activations are repeated along the rows and along the columns of a table, as in `x[:, None] - x`."""
    along_rows = set()
    along_columns = set()
    for node in nodes:
        if not node.name().startswith(_BROADCASTS) or not _is_table(table := output_shape(node), num_samples):
            continue
        for child, shape in _operand_shapes(node):
            if child not in activations:
                continue
            padded = (1,) * (len(table) - len(shape)) + shape
            if padded[:2] == (1, table[1]):
                along_rows.add(table)
            if padded[:2] == (table[0], 1):
                along_columns.add(table)
    return bool(along_rows & along_columns)
