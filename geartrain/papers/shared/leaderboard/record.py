"""The leaderboard's measurements. There is one file for each trained method, and one for each predicted job."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import geometric_mean

from pydantic import TypeAdapter

from geartrain.common.output_files import write_files_atomically
from geartrain.core.trace.run_files import pretty_json
from geartrain.papers.shared.leaderboard.jobs import Job, TrainedJob
from geartrain.papers.shared.leaderboard.method import RankedMethod

RECORDS_FOLDER = Path(__file__).parent / "records"


@dataclass(frozen=True, kw_only=True)
class Measurement:
    """One method on one job and network. With only a setting, it is where the next tuning starts.

    Attributes:
        seconds: The time to the target for each seed, up to the first that missed it, which has None. For a predicted
            job, the time of one step.
        exact_steps: For exact training, the steps to the target for each seed. All exact methods share these.
        unused_workers: How many of the job's workers `auto` left out.
        failure: Why the method cannot run the job.
    """

    strategy: str = ""
    batch: int = 0
    lr_scale: float = 1.0
    seconds: Sequence[float | None] = ()
    exact_steps: Sequence[float] = ()
    unused_workers: int = 0
    failure: str = ""

    @property
    def has_run(self) -> bool:
        """Whether it has times, or a reason why it cannot have any."""
        return bool(self.seconds or self.failure)

    @property
    def times(self) -> list[float]:
        """The seconds of all seeds, or nothing if one missed the target."""
        reached = [seconds for seconds in self.seconds if seconds is not None]
        return reached if len(reached) == len(self.seconds) else []

    @property
    def mean(self) -> float:
        """The geometric mean of `times`, or infinity if there are none."""
        return geometric_mean(self.times) if self.times else math.inf


@dataclass(frozen=True, kw_only=True)
class Row:
    """One method on one job: its fingerprint when it ran, and its measurements by the name of the network."""

    fingerprint: Mapping[str, float] = field(default_factory=dict)
    cells: Mapping[str, Measurement] = field(default_factory=dict)


_ADAPTER = TypeAdapter(dict[str, Row])


def record_location(method: RankedMethod, job: Job) -> tuple[Path, str]:
    """Return the file of a row, and its key in that file."""
    if isinstance(job, TrainedJob):
        return RECORDS_FOLDER / f"{method.name.replace(' ', '-')}.json", job.name
    return RECORDS_FOLDER / f"predicted-{job.workload}.json", method.name


def load_row(method: RankedMethod, job: Job) -> Row:
    """Return a recorded row, which is empty if the method has not run the job."""
    path, key = record_location(method, job)
    return _read(path).get(key, Row())


def save_row(method: RankedMethod, job: Job, row: Row) -> None:
    """Replace a recorded row. Only one process at a time may write to its file."""
    path, key = record_location(method, job)
    rows = _read(path) | {key: row}
    content = _ADAPTER.dump_python(dict(sorted(rows.items())), mode="json", exclude_defaults=True)
    write_files_atomically({path: pretty_json(content)})


def _read(path: Path) -> dict[str, Row]:
    return _ADAPTER.validate_json(path.read_bytes()) if path.is_file() else {}
