"""Makes the values that a Lightning `training_step` logs describe the whole batch of an elastic job."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from geartrain.attach.elastic_driver import ElasticStepDriver

_WEIGHT_SUFFIX = " weight"


class JobLogs:
    """Holds back the means and sums that a step logs, sends them with the next round, and logs the job's instead.

    Args:
        results: The collection in which Lightning keeps the values of the training loop.
    """

    def __init__(self, driver: ElasticStepDriver, results: Any) -> None:
        self._driver = driver
        self._results = results
        self._own_values = defaultdict[str, list[tuple[Tensor, float]]](list)

    @contextmanager
    def collecting(self, weight: float) -> Iterator[None]:
        """Take over the values that are logged in this block, for a micro-batch with this fraction of the batch."""
        update_metrics = self._results.update_metrics

        def collect(key: str, value: Any, batch_size: int) -> None:
            meta = self._results[key].meta
            if not isinstance(value, Tensor) or not (meta.is_mean_reduction or meta.is_sum_reduction):
                update_metrics(key, value, batch_size)
                return
            value = value.detach().float()
            self._own_values[key].append((value, weight))
            if weight == 0:  # the micro-batch only repeats another worker's sample
                return
            if meta.is_mean_reduction:
                self._driver.add_sums({key: weight * value, key + _WEIGHT_SUFFIX: weight})
            else:
                self._driver.add_sums({key: value})

        self._results.update_metrics = collect
        try:
            yield
        finally:
            del self._results.update_metrics

    def log_step(self, num_samples: int) -> None:
        """Log what the job has committed since the last call. Between two rounds, a mean is that of this worker."""
        sums = self._driver.take_job_sums()
        for key, own in self._own_values.items():
            first, _ = own[0]
            if self._results[key].meta.is_sum_reduction:
                value = first.new_tensor(sums.get(key, 0.0))
            elif key in sums:
                value = first.new_tensor(sums[key] / sums[key + _WEIGHT_SUFFIX])
            else:
                value = _weighted_mean(own)
            self._results.update_metrics(key, value, num_samples)
        self._own_values.clear()


def _weighted_mean(values: list[tuple[Tensor, float]]) -> Tensor:
    total = sum(weight for _, weight in values)
    if total == 0:
        return values[0][0]
    return torch.stack([value * (weight / total) for value, weight in values]).sum()
