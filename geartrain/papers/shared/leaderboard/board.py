"""`Leaderboard`, which reads the records and compares each method with its baseline. It needs no PyTorch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.papers.shared.intervals import MIN_GAIN, Interval, ratio_interval
from geartrain.papers.shared.leaderboard.jobs import JOBS, Job, NamedNetwork, TrainedJob
from geartrain.papers.shared.leaderboard.method import DDP, FSDP, PIPELINE, TABLE_WISE, TUNED_DDP, RankedMethod
from geartrain.papers.shared.leaderboard.record import Measurement, load_row


@dataclass(frozen=True)
class Cell:
    """A method's measurement on one job and network, and that of the baseline."""

    measurement: Measurement
    baseline: Measurement

    @property
    def speedup(self) -> Interval | None:
        """The baseline's time over the method's, paired by seed. None unless both have a time."""
        if not self.measurement.times or not self.baseline.times:
            return None
        ratios = [theirs / ours for ours, theirs in zip(self.measurement.times, self.baseline.times, strict=True)]
        if len(ratios) == 1:  # A prediction has no seeds.
            return Interval(ratios[0], ratios[0], ratios[0])
        return ratio_interval(ratios)

    @property
    def is_faster(self) -> bool:
        """Whether the speedup is at least `MIN_GAIN`, and its interval excludes 1."""
        speedup = self.speedup
        return speedup is not None and speedup.estimate >= MIN_GAIN and speedup.low > 1


class Leaderboard:
    """The recorded measurements of the methods that run the trained jobs, and of those that run the predicted ones."""

    def __init__(self, trained: Sequence[RankedMethod], predicted: Sequence[RankedMethod]) -> None:
        self.trained = trained
        self.predicted = predicted
        self._rows = {(method, job): load_row(method, job) for job in JOBS for method in self.methods(job)}

    def methods(self, job: Job) -> Sequence[RankedMethod]:
        """Return the rows of a job's table."""
        methods = self.trained if isinstance(job, TrainedJob) else self.predicted
        return [method for method in methods if job.family in method.families]

    def measurement(self, method: RankedMethod, job: Job, network: NamedNetwork) -> Measurement:
        """Return a measurement, which is empty if the method has not run this job on this network."""
        if (method, job) not in self._rows:
            return Measurement()
        return self._rows[method, job].cells.get(network.name, Measurement())

    def baseline(self, job: Job, network: NamedNetwork) -> RankedMethod:
        """Return what people run: sharded tables, DDP, or where that does not fit the faster of FSDP and a pipeline."""
        if isinstance(job, TrainedJob):
            return TUNED_DDP
        if job.has_tables:
            return TABLE_WISE
        if not self.measurement(DDP, job, network).failure:
            return DDP
        return min((FSDP, PIPELINE), key=lambda method: self.measurement(method, job, network).mean)

    def cell(self, method: RankedMethod, job: Job, network: NamedNetwork) -> Cell:
        """Return a method beside the baseline."""
        baseline = self.baseline(job, network)
        return Cell(self.measurement(method, job, network), self.measurement(baseline, job, network))
