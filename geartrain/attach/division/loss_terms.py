"""The means that a loss adds up. Each may have its own denominator, as DETR's classes and boxes do."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from geartrain.common.torch_compat.autograd_graph import divisor_of_sum, mean_denominator, scalar_nodes


@dataclass(frozen=True)
class LossTerm:
    """The autograd node of a mean, and what it divides by."""

    node: Any
    denominator: float


def loss_terms(loss: Tensor) -> list[LossTerm]:
    """Return the outermost means of a scalar loss. The first has its `loss_denominator`."""
    terms = []
    inner: set[Any] = set()  # in a batch of one sample, the mean over its pixels is a scalar too
    for node in scalar_nodes(loss):
        count = mean_denominator(node)
        count = divisor_of_sum(node) if count is None else count
        if node in inner or count is not None:
            inner.update(child for child, _ in node.next_functions)
        if node not in inner and count is not None:
            terms.append(LossTerm(node, count))
    return terms


def weigh_terms(terms: Sequence[LossTerm], factors: Sequence[float], hooks: ExitStack) -> None:
    """Multiply the gradient of each term by its factor, until `hooks` is closed."""
    for term, factor in zip(terms, factors, strict=True):

        def weigh(gradients: Sequence[Tensor | None], _: Any, factor: float = factor) -> tuple[Tensor | None, ...]:
            return tuple(scaled(gradient, factor) for gradient in gradients)

        hooks.enter_context(term.node.register_hook(weigh))


def scaled(gradient: Tensor | None, factor: float) -> Tensor | None:
    """Return the product. With a factor of 0 it is zero, although a mean over no items may have no finite gradient."""
    if gradient is None:
        return None
    return gradient * factor if factor else torch.zeros_like(gradient)


def part_factors(denominators: Sequence[Sequence[float]], samples: Sequence[float], index: int) -> list[float]:
    """Return the factors that turn a part's weight by samples into those by its terms' denominators.

    Example:
        >>> part_factors([[3, 4], [1, 4]], samples=[2, 2], index=0)
        [1.5, 1.0]
    """
    fraction = samples[index] / sum(samples)
    return [
        column[index] / sum(column) / fraction if sum(column) else 1.0 for column in zip(*denominators, strict=True)
    ]
