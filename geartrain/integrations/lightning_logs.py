"""Makes the values that a Lightning `training_step` logs describe the whole batch of an elastic job."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import MeanMetric, Metric

from geartrain.attach.elastic.metrics import JobMetrics
from geartrain.core.elastic import ElasticNode
from geartrain.integrations.metric_states import JobMetricStates

_WEIGHT_SUFFIX = " weight"


class JobLogs:
    """Holds back the means and sums that a step logs, sends them with the next round, and logs the job's instead.

    Args:
        results: The collection in which Lightning keeps the values of the training loop.
        module: Its TorchMetrics objects are combined too. A `MeanMetric` gets one value for each step, since many
            scripts log their loss in one.
        for_whole_batch: See `Verifier`.
        is_first_worker: Whether this worker is the first of its node.
    """

    def __init__(
        self,
        job_metrics: JobMetrics,
        node: ElasticNode,
        results: Any,
        module: nn.Module,
        for_whole_batch: Callable[[dict[str, Any], float], dict[str, Any]],
        *,
        is_first_worker: bool,
    ) -> None:
        self._for_whole_batch = for_whole_batch
        self._job_metrics = job_metrics
        self._results = results
        self._own_values = defaultdict[str, list[tuple[Tensor, float]]](list)
        self._metrics = {f"metric {name}": each for name, each in module.named_modules() if type(each) is MeanMetric}
        self._sample_weighted_metrics: set[str] = set()
        others = {}
        if job_metrics.has_short_rounds():
            others = {name: each for name, each in module.named_modules() if isinstance(each, Metric)}
        others = {name: each for name, each in others.items() if type(each) is not MeanMetric and each.metric_state}
        self.states = JobMetricStates(job_metrics, node, others, keeps_totals=is_first_worker)

    @contextmanager
    def collecting(self, weight: float, *, ends_epoch: bool) -> Iterator[None]:
        """Take over the values that are logged in this block, for a micro-batch with this fraction of the batch."""
        update_metrics = self._results.update_metrics

        def collect(key: str, value: Any, batch_size: int) -> None:
            meta = self._results[key].meta
            if not isinstance(value, Tensor) or not (meta.is_mean_reduction or meta.is_sum_reduction):
                update_metrics(key, value, batch_size)
                return
            self._add(key, value, weight, is_sum=meta.is_sum_reduction)

        self._results.update_metrics = collect
        try:
            with self.states.collecting(is_counted=weight > 0, ends_epoch=ends_epoch), ExitStack() as stack:
                for key in self._metrics:
                    stack.enter_context(self._collecting_metric(key, weight))
                yield
        finally:
            del self._results.update_metrics

    @contextmanager
    def testing(self) -> Iterator[None]:
        """Show the split test what an extra step logs, so that it finds the values whose parts add up."""
        update_metrics = self._results.update_metrics

        def show(key: str, value: Any, batch_size: int) -> None:
            if isinstance(value, Tensor) and self._results[key].meta.is_mean_reduction:
                self._for_whole_batch({key: value}, 0.0)
            update_metrics(key, value, batch_size)

        self._results.update_metrics = show
        try:
            yield
        finally:
            del self._results.update_metrics

    @contextmanager
    def _collecting_metric(self, key: str, fraction: float) -> Iterator[None]:
        """Let the metric's updates in this block last only until its end."""
        metric = self._metrics[key]
        update = metric.update
        state = {name: getattr(metric, name).clone() for name in ("mean_value", "weight")}

        def collect(value: Any, weight: Any = None) -> None:
            update(value, weight)
            values = torch.as_tensor(value, device=metric.device)
            if weight is not None or values.numel() > 1:
                self._sample_weighted_metrics.add(key)
            self._add(key, values.float().mean(), fraction, is_sum=False)

        vars(metric)["update"] = collect
        try:
            yield
        finally:
            vars(metric).update(state, update=update)

    def _add(self, key: str, value: Tensor, weight: float, *, is_sum: bool) -> None:
        value = value.detach().float()
        if not is_sum:
            value = self._for_whole_batch({key: value}, weight)[key]
        self._own_values[key].append((value, weight))
        if weight == 0:  # the micro-batch only repeats another worker's sample
            return
        if is_sum:
            self._job_metrics.add_sums({key: value})
        else:
            self._job_metrics.add_sums({key: weight * value, key + _WEIGHT_SUFFIX: weight})

    def log_step(self, num_samples: int) -> None:
        """Log what the job has committed since the last call. Between two rounds, a mean is that of this worker."""
        sums = self._job_metrics.take_sums()
        for key, own in self._own_values.items():
            first, _ = own[0]
            if key not in self._metrics and self._results[key].meta.is_sum_reduction:
                value = first.new_tensor(sums.get(key, 0.0))
            elif key in sums:
                value = first.new_tensor(sums[key] / sums[key + _WEIGHT_SUFFIX])
            else:
                value = _weighted_mean(own)
            if key in self._metrics:
                self._update_metric(key, value, num_samples)
            else:
                self._results.update_metrics(key, value, num_samples)
        self._own_values.clear()
        for metric in self.states.receive():
            self._show_step_value(metric)

    def _update_metric(self, key: str, value: Tensor, num_samples: int) -> None:
        metric = self._metrics[key]
        metric(value, num_samples if key in self._sample_weighted_metrics else None)
        self._show_step_value(metric)

    def _show_step_value(self, metric: Metric) -> None:
        for result in self._results.values():
            if result.value is metric:  # it has copied the micro-batch's value
                result._forward_cache = metric._forward_cache


def _weighted_mean(values: list[tuple[Tensor, float]]) -> Tensor:
    total = sum(weight for _, weight in values)
    if total == 0:
        return values[0][0]
    return torch.stack([value * (weight / total) for value, weight in values]).sum()
