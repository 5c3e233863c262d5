"""Makes the TorchMetrics objects of a module count the samples of all nodes of an elastic job.

What a micro-batch adds to a metric's state is taken back, travels with the step's round, and is added on arrival.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric
from torchmetrics.utilities.data import dim_zero_max, dim_zero_min, dim_zero_sum

from geartrain.attach.elastic.metrics import JobMetrics

logger = logging.getLogger(__name__)

_MAX_VALUES = 5000  # for one metric and micro-batch. They travel in the job's record, which every heartbeat repeats.
_COMBINE: dict[Any, Callable[[Tensor, Tensor], Tensor]] = {
    dim_zero_sum: torch.add,
    dim_zero_max: torch.maximum,
    dim_zero_min: torch.minimum,
}

_State = dict[str, Any]  # tensors, or lists of them


class JobMetricStates:
    """Follows `metrics`, by their names.

    Args:
        keeps_totals: Whether this worker adds the job's values. A metric adds up the states of the node's workers.
    """

    def __init__(self, job_metrics: JobMetrics, metrics: Mapping[str, Metric], *, keeps_totals: bool) -> None:
        self._job_metrics = job_metrics
        self._metrics = dict(metrics)
        self._keeps_totals = keeps_totals
        self._before: dict[str, tuple[int, _State]] = {}  # with the number of its updates
        self._is_counted = True

    @contextmanager
    def collecting(self, *, is_counted: bool) -> Iterator[None]:
        """Take over the updates of this block. Those of a micro-batch that only fills a step are not counted."""
        self._is_counted = is_counted
        self._before = {name: (metric._update_count, _copy_state(metric)) for name, metric in self._metrics.items()}
        try:
            yield
            self.send()
        finally:
            self._before = {}

    def send(self) -> None:
        """Let the next round carry the updates so far."""
        for name, (count, before) in list(self._before.items()):
            metric = self._metrics[name]
            if metric._update_count <= count:  # it has no update, or was reset
                continue
            change = _describe_change(metric, before)
            if change is None:
                logger.warning("The state of the metric %s cannot be sent, so it covers only this node's samples", name)
                del self._metrics[name], self._before[name]
                continue
            if self._is_counted:
                self._job_metrics.add_note([name, change])
            _set_state(metric, before)
            self._before[name] = (metric._update_count, _copy_state(metric))

    def receive(self) -> list[Metric]:
        """Add what the job has committed. Return the metrics that have changed, which now have the step's value."""
        changes: dict[str, list[_State]] = {}
        for name, change in self._job_metrics.take_notes():
            if name in self._metrics:
                changes.setdefault(name, []).append(change)
        for name, step_changes in changes.items():
            metric = self._metrics[name]
            total = _copy_state(metric)
            if metric._forward_cache is not None:
                metric._forward_cache = _value_of(metric, step_changes)
            _set_state(metric, _with_changes(metric, total, step_changes) if self._keeps_totals else total)
        return [self._metrics[name] for name in changes]


def _copy_state(metric: Metric) -> _State:
    return {
        key: value.clone() if isinstance(value, Tensor) else list(value) for key, value in metric.metric_state.items()
    }


def _set_state(metric: Metric, state: _State) -> None:
    for key, value in state.items():
        setattr(metric, key, value)
    metric._computed = None


def _describe_change(metric: Metric, before: _State) -> _State | None:
    """Return JSON for `_with_changes`, or None if the state is too large, or cannot be combined."""
    change: _State = {}
    size = 0
    for key, value in metric.metric_state.items():
        if isinstance(value, list):
            added = value[len(before[key]) :]
            if not all(isinstance(item, Tensor) for item in added):
                return None
            size += sum(item.numel() for item in added)
            if size > _MAX_VALUES:
                return None
            change[key] = [[item.tolist(), str(item.dtype).removeprefix("torch.")] for item in added]
            continue
        reduction = metric._reductions[key]
        if reduction not in _COMBINE:
            return None
        values = value.detach() - before[key] if reduction is dim_zero_sum else value.detach()
        indices = values.flatten().nonzero().flatten()  # a confusion matrix changes in few places
        size += len(indices)
        if size > _MAX_VALUES:
            return None
        dtype = str(values.dtype).removeprefix("torch.")
        change[key] = [list(values.shape), dtype, indices.tolist(), values.flatten()[indices].tolist()]
    return change


def _with_changes(metric: Metric, state: _State, changes: list[_State]) -> _State:
    state = dict(state)
    device = metric.device
    for change in changes:
        for key, encoded in change.items():
            if isinstance(state[key], list):
                items = [torch.tensor(values, dtype=getattr(torch, dtype), device=device) for values, dtype in encoded]
                state[key] = state[key] + items
                continue
            shape, dtype, indices, values = encoded
            added = torch.zeros(shape, dtype=getattr(torch, dtype), device=device)
            added.view(-1)[indices] = added.new_tensor(values)
            state[key] = _COMBINE[metric._reductions[key]](state[key], added)
    return state


def _value_of(metric: Metric, changes: list[_State]) -> Any:
    """Return what calling the metric on the whole step would have returned. This overwrites its state."""
    empty: _State = {
        key: value.to(metric.device) if isinstance(value, Tensor) else [] for key, value in metric._defaults.items()
    }
    _set_state(metric, _with_changes(metric, empty, changes))
    syncs = metric._to_sync
    metric._to_sync = False
    try:
        return metric.compute()
    finally:
        metric._to_sync = syncs
