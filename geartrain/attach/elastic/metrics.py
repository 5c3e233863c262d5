"""The losses and sums of all nodes, which a library logs in place of its own node's."""

from __future__ import annotations

import math
from collections.abc import Mapping

from torch import Tensor

from geartrain.common.job_record import JobRecord
from geartrain.core.elastic import ElasticNode, Work


class JobMetrics:
    """Collects them from the commits.

    Attributes:
        losses: The mean loss over all nodes, for each round of this node that had a finite one.
    """

    def __init__(self, node: ElasticNode) -> None:
        self._node = node
        self.losses: list[float] = []
        self._sums: dict[str, float] = {}

    def add_sums(self, values: Mapping[str, Tensor | float]) -> None:
        """Count values of this worker, which the next commit adds up over all workers."""
        self._node.count(Work(sums=values))

    def take_sums(self) -> dict[str, float]:
        """Return the totals of `add_sums` over all workers, as far as they were committed since the last call."""
        sums = self._sums
        self._sums = {}
        return sums

    def on_commit(self, record: JobRecord) -> None:
        """Add the reports of a round."""
        has_new_loss = any(report.loss_denominator > 0 for report in record.reports.values())
        if has_new_loss and record.loss is not None and math.isfinite(record.loss):
            self.losses.append(record.loss)
        for report in record.reports.values():
            for name, value in report.sums.items():
                self._sums[name] = self._sums.get(name, 0.0) + value
