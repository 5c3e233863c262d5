"""Aggregators, which combine the workers' values by another rule than the weighted mean."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor


class Aggregator(ABC):
    """Base class for rules that combine the workers' gradients, or their changes in weights, bucket by bucket.

    A subclass is a frozen dataclass of options that defines `aggregate`. Every worker may run it, so it must be
    deterministic. Its cost comes from running it on meta tensors.

    Attributes:
        is_elementwise: Whether each element of the result depends only on that element of the workers' values. Each
            worker can then aggregate a part of the bucket, and its traffic does not grow with the workers.
    """

    is_elementwise: ClassVar[bool] = False

    @abstractmethod
    def aggregate(self, values: Tensor, weights: Tensor) -> Tensor:
        """Return the combination of `values`, with shape `(n,)`.

        Args:
            values: Shape `(workers, n)`, at least float32, not yet weighted. Workers without samples are left out.
            weights: Shape `(workers,)`: each worker's share of the samples. They sum to 1.
        """


@dataclass(frozen=True)
class Median(Aggregator):
    """The median of each element, or the mean of the two middle values. Each worker has one vote.

    Source: Yin, Chen, Ramchandran, Bartlett, 2018 (arXiv 1803.01498), recalled.
    """

    is_elementwise = True

    def aggregate(self, values: Tensor, weights: Tensor) -> Tensor:
        ordered = values.sort(dim=0).values
        count = len(values)
        return ordered[(count - 1) // 2 : count // 2 + 1].mean(dim=0)
