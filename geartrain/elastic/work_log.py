"""Adds up what a worker has done since its last commit, which it reports when it acknowledges the next round."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import replace

from geartrain.common.job_record import Report
from geartrain.core.deferred_read import read_later
from geartrain.core.elastic import LoopSetup, Work
from geartrain.elastic.shares import SpeedMeter

_MAX_LOSSES_PER_ROUND = 50
"""Reports travel with every commit, so those of a long round keep only evenly spaced losses."""


class WorkLog:
    """It reads values from the device only for a report, so counting never waits for a GPU.

    Attributes:
        meter, local_position: These outlast a commit.
    """

    def __init__(self, setup: LoopSetup) -> None:
        self.meter = SpeedMeter()
        self.local_position = setup.local_position
        self._last_step = setup.spec.steps
        self._loss_interval = math.ceil(setup.steps_per_round / _MAX_LOSSES_PER_ROUND)
        self._entries: list[tuple[int, Work]] = []

    def add(self, work: Work, step: int) -> None:
        """Count `work`, which belongs to the step with the index `step`."""
        if work.loss is not None:
            work = replace(work, loss=read_later(work.loss), loss_count=read_later(work.loss_count))
        if work.sums:
            work = replace(work, sums={name: read_later(value) for name, value in work.sums.items()})
        if work.seconds is not None:
            self.meter.add(work.node_samples, work.seconds, work.relative_length)
        if work.local_position is not None:
            self.local_position = work.local_position
        self._entries.append((step, work))

    def clear(self) -> None:
        """Forget the work, because it has been reported or will be repeated."""
        self._entries.clear()

    def report(self) -> Report:
        """Return the sum of the work since `clear`."""
        works = [work for _, work in self._entries]
        sums = defaultdict[str, float](float)
        for work in works:
            for name, value in work.sums.items():
                sums[name] += float(value)
        losses = self._losses()
        return Report(
            samples=sum(work.samples for work in works),
            job_samples=sum(work.job_samples for work in works),
            made_up_samples=sum(work.made_up_samples for work in works),
            compute_seconds=sum(float(work.seconds) for work in works if work.seconds is not None),
            speed=self.meter.speed,
            loss_sum=sum(total for _, total, _ in losses),
            loss_denominator=sum(count for _, _, count in losses),
            losses=tuple(loss for loss in losses if self._is_listed(loss[0])),
            sums=dict(sums),
            notes=tuple(work.note for work in works if work.note is not None),
            has_skipped=any(work.is_skipped for work in works),
            local_position=self.local_position,
        )

    def _losses(self) -> list[tuple[int, float, float]]:
        """Return every finite loss in the form of `Report.losses`."""
        losses = []
        for step, work in self._entries:
            if work.loss is None:
                continue
            count = float(work.loss_count)
            total = float(work.loss) * count
            if count > 0 and math.isfinite(total):  # the loss of a batch without tokens may be NaN
                losses.append((step + 1, total, count))
        return losses

    def _is_listed(self, num_steps: int) -> bool:
        return num_steps in (1, self._last_step) or num_steps % self._loss_interval == 0
