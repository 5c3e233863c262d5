"""What the leaderboard has measured, as plain data. Each method has one file, which grows job by job."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean

from pydantic import TypeAdapter

from geartrain.papers.shared.leaderboard.jobs import MAX_STEPS_FACTOR, SEEDS, Job, TrainedJob
from geartrain.papers.shared.leaderboard.method import RankedMethod
from geartrain.training.trace.run_files import pretty_json

RECORDS_FOLDER = Path(__file__).parent / "records"


@dataclass(frozen=True, kw_only=True)
class Score:
    """One method on one job and network, with the setting that tuning chose.

    Attributes:
        seconds: The time to the target for each seed, or None for one that missed it. For a predicted job, the one
            time of a step. Empty if the method has no result.
        failure: Why it has none.
        samples: The mean number of samples to the target.
        servers: The ranks that it needs besides the workers.
        memory: The predicted peak bytes of a worker, for a predicted job.
    """

    strategy: str = ""
    batch: int = 0
    lr_scale: float = 1.0
    seconds: Sequence[float | None] = ()
    failure: str = ""
    samples: float = 0.0
    servers: int = 0
    memory: int = 0

    @property
    def mean(self) -> float:
        """The mean of `seconds`, or infinity unless every seed has one."""
        if not self.seconds:
            return math.inf
        return fmean(math.inf if seconds is None else seconds for seconds in self.seconds)

    def speedups_over(self, other: Score) -> list[float]:
        """Return the other's time over this one's, for each seed. Both must have a finite `mean`."""
        ratios = []
        for ours, theirs in zip(self.seconds, other.seconds, strict=True):
            assert ours is not None and theirs is not None, "all seeds have reached the target"
            ratios.append(theirs / ours)
        return ratios


@dataclass(frozen=True)
class TunedBatch:
    """The best multiple of the learning rate for a batch size, and the steps to the target for each of `SEEDS`."""

    lr_scale: float
    steps_by_seed: Sequence[float]

    @property
    def steps(self) -> float:
        """The mean steps to the target."""
        return fmean(self.steps_by_seed)


@dataclass(frozen=True, kw_only=True)
class JobStandings:
    """One method on one job.

    Attributes:
        definition: Of the job and the method when it ran, so that a later change to either shows.
        fingerprint: The behavior of the method and of the task when it ran. A prediction is simply repeated instead.
        scores: By network.
        trials: A line for each training of the tuning.
        batches: Only `ddp` has these: the trainings that all exact methods share, by batch size.
    """

    definition: str
    fingerprint: Mapping[str, float] = field(default_factory=dict)
    scores: Mapping[str, Score]
    trials: Sequence[str] = ()
    batches: Mapping[int, TunedBatch] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class MethodRecord:
    """The jobs that a method has run, by name.

    Attributes:
        is_exact: Whether it learns like one process. Only then does it have predicted jobs.
        needs_switch: Whether the network's switch must be able to sum.
    """

    is_exact: bool
    needs_switch: bool = False
    jobs: Mapping[str, JobStandings] = field(default_factory=dict)


def definition(method: RankedMethod, job: Job) -> str:
    """Return a digest of what was fixed before a method ran a job."""
    fixed: list[object] = [method.space, method.batch_split, job.workers]
    for network in job.networks:
        fixed.append(Path(network.cluster).read_text(encoding="utf-8") if network.is_file else network.source)
    if isinstance(job, TrainedJob):
        fixed += [job.task, job.target, job.batches, job.first_batch, job.max_steps]
        fixed += [SEEDS, job.num_trials, MAX_STEPS_FACTOR]
    else:
        fixed += [job.workload, job.batch]
    return hashlib.sha256(repr(fixed).encode()).hexdigest()[:16]


def record_path(method: RankedMethod) -> Path:
    """Return the file of a method's record."""
    return RECORDS_FOLDER / f"{method.name.replace(' ', '-')}.json"


def load_record(method: RankedMethod) -> MethodRecord | None:
    """Return a method's record, or None if it has run no job."""
    path = record_path(method)
    if not path.is_file():
        return None
    return _ADAPTER.validate_json(path.read_bytes())


def encode_record(record: MethodRecord) -> bytes:
    """Return the content of a record's file."""
    return pretty_json(_ADAPTER.dump_python(record, mode="json", exclude_defaults=True))


_ADAPTER = TypeAdapter(MethodRecord)
