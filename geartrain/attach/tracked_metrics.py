"""The means behind `AttachedJob.track` and `AttachedJob.metrics`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from geartrain.attach.workers import Workers
from geartrain.common.errors import StrategyError

if TYPE_CHECKING:
    from geartrain.attach.elastic_steps import ElasticSteps

_SUM_PREFIX = "tracked sum of "
_WEIGHT_PREFIX = "tracked weight of "


class TrackedMetrics:
    """Adds up values on their device. In an elastic job, they also travel with the rounds."""

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self._sums: dict[str, Tensor | float] = {}
        self._weights: dict[str, float] = {}

    def add(self, values: Mapping[str, Tensor | float], weight: float, elastic: ElasticSteps | None) -> None:
        """Count the values of a batch that is this fraction of its step."""
        verifier = None if elastic is None else elastic.verifier
        for name, value in values.items():
            if not (value.numel() == 1 if isinstance(value, Tensor) else hasattr(value, "__float__")):
                raise StrategyError(f"job.track takes single numbers, but {name} is none; pass its mean over the batch")
            number = value.detach().float().reshape(()) if isinstance(value, Tensor) else float(value)
            if verifier is not None:
                number = verifier.for_whole_batch({name: number}, weight)[name]
            weighted = number * weight if weight else 0.0  # a batch that only fills a step may give NaN
            self._sums[name] = self._sums.get(name, 0.0) + weighted
            self._weights[name] = self._weights.get(name, 0.0) + weight
            if elastic is None or not weight:
                continue
            if name == "loss":  # for `geartrain status`
                elastic.metrics.add_loss(torch.as_tensor(number), weight)
            elastic.metrics.add_sums({_WEIGHT_PREFIX + name: weight})
            if verifier is not None and (count := verifier.denominator_of(value)) is not None:
                elastic.metrics.add_mean(_SUM_PREFIX + name, number, count, weight)
            else:
                elastic.metrics.add_sums({_SUM_PREFIX + name: weighted})

    def take(self, elastic: ElasticSteps | None) -> dict[str, float]:
        """Return the means since the last call. Until a round has brought any, they are this worker's."""
        committed = {} if elastic is None else elastic.metrics.take_sums()
        means = {}
        for name in sorted(self._sums):
            total, weight = float(self._sums[name]), self._weights[name]
            if elastic is None:
                total, weight = self._workers.means([total, weight])
            elif committed.get(_WEIGHT_PREFIX + name):
                total, weight = committed[_SUM_PREFIX + name], committed[_WEIGHT_PREFIX + name]
            means[name] = total / weight if weight else math.nan
            self._sums[name] = self._weights[name] = 0.0
        return means
