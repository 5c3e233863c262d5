"""The losses and sums of all nodes, which a library logs in place of its own node's."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from geartrain.common.job_record import JobRecord
from geartrain.core.elastic import ElasticNode, Work

_MEAN_PREFIXES = ("<total> ", "<items> ", "<weight> ")


class JobMetrics:
    """Collects them from the commits, or at once in a step that has no other worker.

    Args:
        has_short_rounds: Returns whether every step has a round.
    """

    def __init__(self, node: ElasticNode, has_short_rounds: Callable[[], bool]) -> None:
        self._node = node
        self.has_short_rounds = has_short_rounds
        self._notes: list[Any] = []
        self._losses: list[float] = []
        self._keeps_losses = False
        self._sums: dict[str, Tensor | float] = {}

    def add_loss(self, loss: Tensor, weight: float) -> None:
        """Count this worker's mean loss of the open step."""
        self._node.count(Work(loss=loss.detach().clone(), loss_count=weight))
        if self._node.is_solo and self._keeps_losses and math.isfinite(value := loss.item()):
            self._losses.append(value)

    @property
    def losses(self) -> list[float]:
        """The mean loss over all nodes, for each round or solo step that has a finite one. The list grows."""
        self._keeps_losses = True  # reading one waits for the device
        return self._losses

    def add_sums(self, values: Mapping[str, Tensor | float]) -> None:
        """Count values of this worker, which the next commit adds up over all workers."""
        if self._node.is_solo:
            self._add_to_sums(values)
        else:
            self._node.count(Work(sums=values))

    def add_mean(self, name: str, mean: Tensor | float, count: float, weight: float) -> None:
        """Count a mean over `count` items. The sum `name` gets that over the round's items, times their `weight`."""
        values = (mean * count if count else 0.0, count, weight)
        self._node.count(Work(sums={prefix + name: each for prefix, each in zip(_MEAN_PREFIXES, values, strict=True)}))

    def _add_to_sums(self, values: Mapping[str, Tensor | float]) -> None:
        for name, value in values.items():
            self._sums[name] = self._sums.get(name, 0.0) + value

    def take_sums(self) -> dict[str, float]:
        """Return the totals of `add_sums` over all workers, as far as they were committed since the last call."""
        sums = {name: float(value) for name, value in self._sums.items()}
        self._sums = {}
        return sums

    def add_note(self, note: Any) -> None:
        """Send a small JSON value with the next commit. Those of a long round would be too many, and are dropped."""
        if self._node.is_solo:
            self._notes.append(note)
        elif self.has_short_rounds():
            self._node.count(Work(note=note))

    def take_notes(self) -> list[Any]:
        """Return the notes of all workers, as far as they were committed since the last call."""
        notes = self._notes
        self._notes = []
        return notes

    def on_commit(self, record: JobRecord) -> None:
        """Add the reports of a round."""
        has_new_loss = any(report.loss_denominator > 0 for report in record.reports.values())
        if has_new_loss and not self._node.is_solo and record.loss is not None and math.isfinite(record.loss):
            self._losses.append(record.loss)
        rejected = {member.id for member in record.members if member.strikes}
        sums = defaultdict[str, float](float)
        for node_id, report in record.reports.items():
            if node_id in rejected or (record.lost and report.has_skipped):  # its samples do not count here
                continue
            self._notes += report.notes
            for name, value in report.sums.items():
                sums[name] += value
        for name in [key.removeprefix(_MEAN_PREFIXES[0]) for key in sums if key.startswith(_MEAN_PREFIXES[0])]:
            total, count, weight = (sums.pop(prefix + name, 0.0) for prefix in _MEAN_PREFIXES)
            sums[name] += total / count * weight if count else 0.0
        self._add_to_sums(sums)
