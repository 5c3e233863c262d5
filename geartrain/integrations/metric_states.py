"""Makes the TorchMetrics objects of a module count the samples of all nodes of an elastic job.

What a micro-batch adds to a metric's state is taken back, travels with the step's round, and is added on arrival.
If that is not possible, other nodes keep the inputs, with which the main node updates its metric when the epoch ends.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric
from torchmetrics.utilities.data import dim_zero_max, dim_zero_min, dim_zero_sum

from geartrain.attach.elastic.metrics import JobMetrics
from geartrain.core.elastic import ElasticNode
from geartrain.integrations.metric_inputs import MetricInputs, UpdateCall, repeat_calls

logger = logging.getLogger(__name__)

_MAX_VALUES = 5000  # for one metric and micro-batch. They travel in the job's record, which every heartbeat repeats.
_COMBINE: dict[Any, Callable[[Tensor, Tensor], Tensor]] = {
    dim_zero_sum: torch.add,
    dim_zero_max: torch.maximum,
    dim_zero_min: torch.minimum,
}

_INPUTS_NOTE = ["", "inputs"]  # from a node that has some

_State = dict[str, Any]  # tensors, or lists of them


class JobMetricStates:
    """Follows `metrics`, by their names.

    Args:
        keeps_totals: Whether this worker adds the job's values. A metric adds up the states of the node's workers.
    """

    def __init__(
        self, job_metrics: JobMetrics, node: ElasticNode, metrics: Mapping[str, Metric], *, keeps_totals: bool
    ) -> None:
        self._node = node
        self._inputs = MetricInputs()
        self._calls: dict[str, dict[tuple[int, ...], UpdateCall]] = {}  # since the last `send`
        self._late_names: set[str] = set()
        self._ends_epoch = False
        self._job_metrics = job_metrics
        self._metrics = dict(metrics)
        self._keeps_totals = keeps_totals
        self._before: dict[str, tuple[int, _State]] = {}  # with the number of its updates
        self._is_counted = True

    @contextmanager
    def collecting(self, *, is_counted: bool, ends_epoch: bool) -> Iterator[None]:
        """Take over the updates of this block. Those of a micro-batch that only fills a step are not counted."""
        self._is_counted = is_counted
        self._ends_epoch = ends_epoch
        self._before = {name: (metric._update_count, _copy_state(metric)) for name, metric in self._metrics.items()}
        try:
            with ExitStack() as stack:
                for name in () if self._node.is_main else self._metrics:
                    stack.enter_context(self._recording_calls(name))
                yield
            self.send()
        finally:
            self._before = {}
            self._calls = {}

    @contextmanager
    def _recording_calls(self, name: str) -> Iterator[None]:
        metric = self._metrics[name]
        update = metric.update

        def record(*args: Any, **options: Any) -> None:
            # Calling a metric may update it twice, with the very same objects.
            self._calls.setdefault(name, {})[tuple(map(id, (*args, *options.values())))] = (args, options)
            update(*args, **options)

        vars(metric)["update"] = record
        try:
            yield
        finally:
            vars(metric)["update"] = update

    def send(self) -> None:
        """Let the next round carry the updates so far."""
        for name, (count, before) in list(self._before.items()):
            metric = self._metrics[name]
            if metric._update_count <= count:  # it has no update, or was reset
                continue
            change = _describe_change(metric, before)
            calls = list(self._calls.pop(name, {}).values())
            if change is None:
                self._keep_inputs(name, calls)
            elif self._is_counted:
                self._job_metrics.add_note([name, change])
            if change is not None or not self._is_counted:
                _set_state(metric, before)
            self._before[name] = (metric._update_count, _copy_state(metric))
        if self._inputs and self._ends_epoch:
            self._job_metrics.add_note(_INPUTS_NOTE)

    def _keep_inputs(self, name: str, calls: list[UpdateCall]) -> None:
        if name not in self._late_names and self._node.record is not None and len(self._node.record.members) > 1:
            self._late_names.add(name)
            logger.warning("The metric %s gets the other machines' samples only at the end of each epoch", name)
        for call in calls if self._is_counted else ():
            self._inputs.add(name, call)

    def _gather_inputs(self) -> None:
        """All nodes have got the same note, and so call this together."""
        gathered = self._node.gather_bytes(self._inputs.take())
        if self._node.is_main and self._keeps_totals:
            for packed in gathered or ():
                repeat_calls(packed, self._metrics)

    def receive(self) -> list[Metric]:
        """Add what the job has committed. Return the metrics that have changed, which now have the step's value."""
        changes: dict[str, list[_State]] = {}
        notes = self._job_metrics.take_notes()
        if any(list(note) == _INPUTS_NOTE for note in notes):
            self._gather_inputs()
        for name, change in notes:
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
