"""What a worker of an elastic job has computed since the last commit."""

from __future__ import annotations

import math

from geartrain.common.job_record import Report
from geartrain.core.context import Context
from geartrain.core.strategy import Strategy
from geartrain.core.training_step import ComputedGradients
from geartrain.elastic.shares import SpeedMeter

_MAX_LOSSES_PER_PERIOD = 50
"""The reports are part of the job's record, which must stay small."""


class StepReports:
    """Sums one worker's steps into a `Report`, and measures the speed of its node.

    Args:
        batch, steps: The job's global batch size and length.
    """

    def __init__(self, ctx: Context, strategy: Strategy, batch: int, steps: int) -> None:
        self._batch = batch
        self._steps = steps
        self._loss_interval = math.ceil(strategy.steps_per_period / _MAX_LOSSES_PER_PERIOD)
        shards = [strategy.data_shard(rank, ctx.num_workers)[0] for rank in range(ctx.num_workers)]
        self._is_first_of_shard = shards.index(shards[ctx.rank]) == ctx.rank  # the others have the same samples
        self.meter = SpeedMeter()
        self._step = 0
        self._node_share = 0
        self._report = Report()

    def begin_step(self, step: int, node_share: int) -> None:
        """Call before every step, also on standby."""
        self._step = step
        self._node_share = node_share
        self._report = self._report.replace(job_samples=self._report.job_samples + self._batch)
        if node_share == 0:
            self.meter.add(0, 0.0)

    def add(self, computed: ComputedGradients) -> None:
        """Count the gradients that this worker has computed in the current step."""
        self.meter.add(self._node_share, computed.seconds)
        report = self._report.replace(compute_seconds=self._report.compute_seconds + computed.seconds)
        if self._is_first_of_shard:
            report = self._with_samples(report, computed)
        self._report = report

    def _with_samples(self, report: Report, computed: ComputedGradients) -> Report:
        report = report.replace(samples=report.samples + computed.samples)
        backward = computed.backward
        denominator = float(computed.samples if backward.items is None else backward.items)
        loss_sum = float(backward.worker_loss) * denominator
        if denominator == 0 or not math.isfinite(loss_sum):
            return report
        completed_steps = self._step + 1
        if completed_steps in (1, self._steps) or completed_steps % self._loss_interval == 0:
            report = report.replace(losses=(*report.losses, (completed_steps, loss_sum, denominator)))
        return report.replace(
            loss_sum=report.loss_sum + loss_sum, loss_denominator=report.loss_denominator + denominator
        )

    def report(self) -> Report:
        """Return the sums since `clear`, with the current speed."""
        return self._report.replace(speed=self.meter.speed)

    def clear(self) -> None:
        """Call when the steps so far are committed or discarded."""
        self._report = Report()
