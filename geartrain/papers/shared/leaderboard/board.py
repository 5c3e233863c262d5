"""`Leaderboard`, which reads the records and compares each method with what people run today. It needs no PyTorch."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import fmean
from typing import Literal

from geartrain.papers.shared.checks import is_gain
from geartrain.papers.shared.leaderboard.jobs import JOBS, TRAINED_JOBS, Job, NamedNetwork, PredictedJob
from geartrain.papers.shared.leaderboard.method import DDP, FSDP, PIPELINE, TABLE_WISE, RankedMethod
from geartrain.papers.shared.leaderboard.record import Score, load_record

Outcome = Literal["faster", "ties", "slower", "misses the target", "cannot run"]


def outcome(ours: Score, theirs: Score) -> Outcome:
    """Compare two scores by the rule for a paper's claim: a lead needs 5 %, and must exceed the spread of the seeds."""
    if not ours.seconds:
        return "cannot run"
    if math.isinf(ours.mean):
        return "misses the target"
    if math.isinf(theirs.mean) or is_gain(ours.speedups_over(theirs)):
        return "faster"
    if is_gain(theirs.speedups_over(ours)):
        return "slower"
    return "ties"


@dataclass(frozen=True)
class Cell:
    """A method on one job and network, beside what people run there today."""

    method: RankedMethod
    job: Job
    network: NamedNetwork
    score: Score
    today: RankedMethod
    today_score: Score

    @property
    def outcome(self) -> Outcome:
        """How the method compares with `today`."""
        return outcome(self.score, self.today_score)

    @property
    def speedup(self) -> float:
        """The mean time of `today` over the method's, or 0 if the method has none."""
        return self.today_score.mean / self.score.mean


class Leaderboard:
    """The recorded scores of some methods.

    Attributes:
        records: Of the methods that have run a job.
    """

    def __init__(self, methods: Iterable[RankedMethod]) -> None:
        self.methods = list(methods)
        self.records = {}
        for method in self.methods:
            record = load_record(method)
            if record is not None:
                self.records[method] = record

    def score(self, method: RankedMethod, job: Job, network: NamedNetwork) -> Score | None:
        """Return a method's score, or None if it has not run this job on this network."""
        if method not in self.records or job.name not in self.records[method].jobs:
            return None
        return self.records[method].jobs[job.name].scores.get(network.name)

    def today(self, job: Job, network: NamedNetwork) -> tuple[RankedMethod, Score] | None:
        """Return what people run: sharded tables, DDP, or where that does not fit the faster of FSDP and a pipeline.

        It is None until these have run.
        """
        if isinstance(job, PredictedJob) and job.has_tables:
            sharded = self.score(TABLE_WISE, job, network)
            return None if sharded is None else (TABLE_WISE, sharded)
        ddp = self.score(DDP, job, network)
        if ddp is None or ddp.seconds:
            return None if ddp is None else (DDP, ddp)
        fsdp = self.score(FSDP, job, network)
        pipeline = self.score(PIPELINE, job, network)
        if fsdp is None or pipeline is None:
            return None
        return (FSDP, fsdp) if fsdp.mean <= pipeline.mean else (PIPELINE, pipeline)

    def cell(self, method: RankedMethod, job: Job, network: NamedNetwork) -> Cell | None:
        """Return a method beside what people run today, or None unless both have run this job."""
        score = self.score(method, job, network)
        today = self.today(job, network)
        if score is None or today is None:
            return None
        return Cell(method, job, network, score, *today)

    def cells_of(self, method: RankedMethod) -> list[Cell]:
        """Return all that a method has run."""
        cells = [self.cell(method, job, network) for job in JOBS for network in job.networks]
        return [cell for cell in cells if cell is not None]

    def ranking(self, job: Job, network: NamedNetwork) -> list[Cell]:
        """Return the methods that have a time on one job and network, the fastest first."""
        cells = [self.cell(method, job, network) for method in self.methods]
        finished = [cell for cell in cells if cell is not None and math.isfinite(cell.score.mean)]
        return sorted(finished, key=lambda cell: cell.score.mean)

    def missing_jobs(self, method: RankedMethod) -> list[Job]:
        """Return the jobs that a method has yet to run. Only an exact method has the predicted ones."""
        record = self.records.get(method)
        if record is None:
            return list(TRAINED_JOBS)
        jobs = JOBS if record.is_exact else TRAINED_JOBS
        return [job for job in jobs if job.name not in record.jobs]


def mean_log_speedup(cells: Iterable[Cell]) -> float:
    """Return what orders the rows of a table. A cell without a time counts as a hundred times slower."""
    return fmean(math.log(cell.speedup or 0.01) for cell in cells)
