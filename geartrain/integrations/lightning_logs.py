"""Makes the values that a Lightning `training_step` logs describe the whole batch of an elastic job."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import MeanMetric, Metric

from geartrain.attach.data.work_split import Microbatch
from geartrain.attach.elastic.metrics import JobMetrics
from geartrain.attach.sharded_loader import LoadedStep
from geartrain.attach.verification.verifier import Verifier
from geartrain.core.elastic import ElasticNode
from geartrain.integrations.metric_states import JobMetricStates

_WEIGHT_SUFFIX = " weight"
_LAST_SUFFIX = " of the last batch"


@dataclass(frozen=True, kw_only=True)
class _Logged:
    """A value of one micro-batch.

    Attributes:
        is_last: Whether that stands for the step's last batch, whose values are those that Lightning shows `on_step`.
    """

    key: str = ""
    value: Any = None
    is_sum: bool = False
    microbatch: Microbatch
    is_last: bool


class JobLogs:
    """Holds back the means and sums that a step logs, sends them with the next round, and logs the job's instead.

    Args:
        results: The collection in which Lightning keeps the values of the training loop.
        module: Its TorchMetrics objects are combined too. A `MeanMetric` gets one value for each step, since many
            scripts log their loss in one.
        is_first_worker: Whether this worker is the first of its node.
    """

    def __init__(
        self,
        job_metrics: JobMetrics,
        node: ElasticNode,
        results: Any,
        module: nn.Module,
        verifier: Verifier | None,
        *,
        is_first_worker: bool,
    ) -> None:
        self._verifier = verifier
        self._node = node
        self._job_metrics = job_metrics
        self._results = results
        self._unsent: list[_Logged] = []
        self._own_values = defaultdict[str, list[tuple[Tensor, float]]](list)
        self._metrics = {f"metric {name}": each for name, each in module.named_modules() if type(each) is MeanMetric}
        self._sample_weighted_metrics: set[str] = set()
        others = {}
        if job_metrics.has_short_rounds():
            others = {name: each for name, each in module.named_modules() if isinstance(each, Metric)}
        others = {name: each for name, each in others.items() if type(each) is not MeanMetric and each.metric_state}
        self.states = JobMetricStates(job_metrics, node, others, keeps_totals=is_first_worker)

    @contextmanager
    def collecting(self, step: LoadedStep, index: int, *, ends_epoch: bool) -> Iterator[None]:
        """Take over the values that are logged in this block, for this micro-batch of `step`."""
        microbatch = step.microbatches[index]
        blank = _Logged(microbatch=microbatch, is_last=self._is_last(step, microbatch))
        update_metrics = self._results.update_metrics

        def collect(key: str, value: Any, batch_size: int) -> None:
            meta = self._results[key].meta
            if not isinstance(value, Tensor) or not (meta.is_mean_reduction or meta.is_sum_reduction):
                update_metrics(key, value, batch_size)
                return
            self._unsent.append(replace(blank, key=key, value=value, is_sum=meta.is_sum_reduction))

        self._results.update_metrics = collect
        try:
            with self.states.collecting(is_counted=microbatch.weight > 0, ends_epoch=ends_epoch), ExitStack() as stack:
                for key in self._metrics:
                    stack.enter_context(self._collecting_metric(key, blank))
                yield
        finally:
            self.send()
            del self._results.update_metrics

    @contextmanager
    def testing(self) -> Iterator[None]:
        """Show the split test what an extra step logs, so that it finds the values whose parts add up."""
        update_metrics = self._results.update_metrics

        def show(key: str, value: Any, batch_size: int) -> None:
            if self._verifier is not None and isinstance(value, Tensor) and self._results[key].meta.is_mean_reduction:
                self._verifier.for_whole_batch({key: value}, 0.0)
            update_metrics(key, value, batch_size)

        self._results.update_metrics = show
        try:
            yield
        finally:
            del self._results.update_metrics

    @contextmanager
    def _collecting_metric(self, key: str, blank: _Logged) -> Iterator[None]:
        """Let the metric's updates in this block last only until its end."""
        metric = self._metrics[key]
        update = metric.update
        state = {name: getattr(metric, name).clone() for name in ("mean_value", "weight")}

        def collect(value: Any, weight: Any = None) -> None:
            update(value, weight)
            values = torch.as_tensor(value, device=metric.device)
            if weight is not None or values.numel() > 1:
                self._sample_weighted_metrics.add(key)
            self._unsent.append(replace(blank, key=key, value=values.float().mean()))

        vars(metric)["update"] = collect
        try:
            yield
        finally:
            vars(metric).update(state, update=update)

    def send(self, output: Any = None) -> None:
        """Count what has been logged. A value that equals the loss in `output` is a mean over the same items."""
        loss: Any = output.get("loss") if isinstance(output, Mapping) else output
        count = None if self._verifier is None or not self._unsent else self._verifier.denominator_of(loss)
        for logged in self._unsent:
            value = logged.value.detach().float()
            is_loss = count is not None and torch.allclose(value, loss.detach().to(value), atol=0, equal_nan=True)
            self._add(logged, value, count if is_loss else None)
        self._unsent = []

    def _add(self, logged: _Logged, value: Tensor, count: float | None) -> None:
        fraction = logged.microbatch.weight
        if not logged.is_sum and self._verifier is not None:
            value = self._verifier.for_whole_batch({logged.key: value}, fraction)[logged.key]
        weight = logged.microbatch.num_counted if fraction else 0
        self._own_values[logged.key].append((value, weight))
        if weight == 0:  # the micro-batch only repeats another worker's sample
            return
        for name in [logged.key, logged.key + _LAST_SUFFIX] if logged.is_last else [logged.key]:
            if logged.is_sum:
                self._job_metrics.add_sums({name: value})
            elif count is None:
                self._job_metrics.add_sums({name: weight * value, name + _WEIGHT_SUFFIX: weight})
            else:
                self._job_metrics.add_mean(name, value, count, weight)
                self._job_metrics.add_sums({name + _WEIGHT_SUFFIX: weight})

    def _is_last(self, step: LoadedStep, microbatch: Microbatch) -> bool:
        """Return whether most of its samples are from the last of several batches that the main node's workers take."""
        num_workers = 1 if self._node.record is None else len(self._node.record.main.shards)
        last = (step.num_job_batches - 1) // num_workers
        return last > 0 and step.job_samples.batch_of(microbatch.samples) // num_workers == last

    def log_step(self, num_samples: int) -> None:
        """Log what the job has committed since the last call. Between two rounds, a mean is that of this worker."""
        sums = self._job_metrics.take_sums()
        for key, own in self._own_values.items():
            first, _ = own[0]
            is_sum = key not in self._metrics and self._results[key].meta.is_sum_reduction
            value = _committed(sums, key, first)
            if value is None:
                value = torch.zeros_like(first) if is_sum else _weighted_mean(own)
            last = _committed(sums, key + _LAST_SUFFIX, first)
            if key in self._metrics:
                self._update_metric(key, value, num_samples, last)
            elif last is None:
                self._results.update_metrics(key, value, num_samples)
            else:  # the second call sets the step's value, and leaves the epoch's as it should be
                self._results.update_metrics(key, value - last if is_sum else value, num_samples)
                self._results.update_metrics(key, last, 0)
        self._own_values.clear()
        for metric in self.states.receive():
            self._show_step_value(metric)

    def _update_metric(self, key: str, value: Tensor, num_samples: int, last: Tensor | None) -> None:
        metric = self._metrics[key]
        metric(value, num_samples if key in self._sample_weighted_metrics else None)
        if last is not None:
            vars(metric)["_forward_cache"] = last
        self._show_step_value(metric)

    def _show_step_value(self, metric: Metric) -> None:
        for result in self._results.values():
            if result.value is metric:  # it has copied the micro-batch's value
                result._forward_cache = metric._forward_cache


def _committed(sums: Mapping[str, float], name: str, like: Tensor) -> Tensor | None:
    return like.new_tensor(sums[name] / sums.get(name + _WEIGHT_SUFFIX, 1)) if name in sums else None


def _weighted_mean(values: list[tuple[Tensor, float]]) -> Tensor:
    total = sum(weight for _, weight in values)
    if total == 0:
        return values[0][0]
    return torch.stack([value * (weight / total) for value, weight in values]).sum()
