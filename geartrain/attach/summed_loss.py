"""Recognizes a loss that is a sum over the batch. A job that divides the batch would weight it as a mean."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

from torch import Tensor

from geartrain.common.torch_compat.autograd_graph import constant_operand, is_summed_criterion, summed_shape

_PASSES_TERMS = ("AddBackward", "SubBackward", "RsubBackward", "NegBackward", "ToCopyBackward", "CloneBackward")
_MIN_FACTOR = 0.5  # a smaller one may be the reciprocal of a count


def has_summed_term(
    loss: Tensor, num_samples: int, num_microbatches: int, parameter_shapes: Collection[tuple[int, ...]]
) -> bool:
    """Return whether the autograd graph of `loss` adds up its `num_samples` samples, and never divides the result.

    In doubt, the answer is False. That includes a compiled loss, and a sum that is divided by a constant.
    """
    nodes: list[Any] = [loss.grad_fn]
    visited = set()
    while nodes:
        node = nodes.pop()
        if node is None or node in visited:
            continue
        visited.add(node)
        if is_summed_criterion(node):
            return True
        shape = summed_shape(node)
        if shape and shape not in parameter_shapes and shape[0] % num_samples == 0 and not _sums_quotients(node):
            return True
        if _keeps_sum(node, num_samples, num_microbatches):
            nodes += [child for child, _ in node.next_functions]
    return False


def _sums_quotients(node: Any) -> bool:
    [(child, _)] = node.next_functions
    return bool(child.name().startswith("DivBackward"))


def _keeps_sum(node: Any, num_samples: int, num_microbatches: int) -> bool:
    name: str = node.name()
    if name.startswith("MulBackward"):
        factor = abs(constant_operand(node) or 0.0)
        return factor >= _MIN_FACTOR and not math.isclose(factor * num_samples, 1)
    if name.startswith("DivBackward"):
        divisor = constant_operand(node)
        return divisor is not None and divisor in (1, num_microbatches) and divisor % num_samples != 0
    return name.startswith(_PASSES_TERMS)
