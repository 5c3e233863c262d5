"""What counts of a run whose ranks began again: of each attempt what was saved, why it ended, what was lost."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from pickle import UnpicklingError

from geartrain.common.errors import RunError
from geartrain.engines.launch.outcome import Outcome
from geartrain.engines.launch.rank_process import CLOCK, Job, make_steps, read_endings, read_steps
from geartrain.engines.launch.resume import BEGUN, SAVED, Begun
from geartrain.engines.launch.watchdog.watchdog import Watchdog
from geartrain.perf.trace.generations import Generation, joined_generations
from geartrain.perf.trace.joining import read_part
from geartrain.perf.trace.log import RankLog, Restart, RunRecord
from geartrain.training.checkpoint.files import LOG


@dataclass(frozen=True)
class _Attempt:
    """An attempt that ended, on the run's clock.

    Attributes:
        begun: None where no program began.
        saved: when a script last saved something.
        left: all ranks saved and left together, so nothing was lost.
    """

    record: RunRecord
    begun: Begun | None
    ended: float
    saved: float
    left: bool
    why: str


class Attempts:
    """The attempts of one run.

    Args:
        job: what its ranks get.
        outcome: of the attempt that runs; is read and emptied between two.
        watchdog: looks after it.
        most: how often ranks may begin again.
    """

    def __init__(self, job: Job, outcome: Outcome, watchdog: Watchdog, most: int) -> None:
        self._job, self._outcome, self._watchdog, self.most = job, outcome, watchdog, most
        self._ended: list[_Attempt] = []

    @property
    def restarts(self) -> int:
        """How often ranks have begun again."""
        return len(self._ended)

    def begin_again(self, failed: Mapping[int, int]) -> None:
        """All ranks have ended: keep what they left, and make room for those that begin again.

        Args:
            failed: as in `Outcome`.
        """
        outcome, folder, now = self._outcome, Path(self._job.folder), time.monotonic()
        outcome.failed = dict(failed)
        self.look()
        record, why = _came_to(outcome)
        begun, ended = _begun(folder), now - float(_read(folder / CLOCK) or self._job.origin)
        left = any(isinstance(result, dict) and result.get("left") for result in record.results)
        saved = float(_read(folder / SAVED) or 0.0)
        self._ended.append(_Attempt(_completed(record, begun, outcome), begun, ended, saved, left, why))
        print(f"{why}; all ranks restart ({self.restarts} of at most {self.most})", file=sys.stderr)
        outcome.forget()
        for path in (*folder.glob("rank-*"), folder / BEGUN, folder / SAVED):
            path.unlink(missing_ok=True)
        make_steps(self._job.folder, len(self._job.roles))
        self._watchdog.renew()

    def look(self) -> None:
        """Let the outcome say what the ranks have left."""
        num_ranks = len(self._job.roles)
        self._outcome.verdict, self._outcome.removed = self._watchdog.verdict, self._watchdog.removed
        self._outcome.endings = read_endings(self._job.folder, num_ranks)
        self._outcome.steps = read_steps(self._job.folder)

    def whole(self, record: RunRecord) -> RunRecord:
        """The record of the last attempt, with what counts of those before."""
        if not self._ended:
            return record
        num_workers = sum(log.role == "worker" for log in record.logs)
        seats = range(num_workers)
        following = _begun(Path(self._job.folder)) or Begun(self._ended[-1].ended)
        generations = [Generation(record=record, workers=seats, since=following.moment, steps=(following.step, inf))]
        restarts: list[Restart] = []
        for one in reversed(self._ended):
            begun = one.begun or replace(following, moment=one.ended)
            until = max(begun.moment, following.kept if following.logs else one.saved)
            ended = until if one.left else one.ended
            generations.append(
                Generation(
                    record=one.record,
                    workers=seats,
                    since=begun.moment,
                    until=until,
                    ended=ended,
                    steps=(begun.step, following.step),
                )
            )
            restarts.append(
                Restart(
                    time=ended,
                    resumed=following.moment,
                    step=following.step,
                    lost_work=ended - until,
                    workers=num_workers,
                    why=one.why,
                )
            )
            following = begun
        whole = joined_generations(generations[::-1], num_workers)
        return replace(whole, restarts=restarts[::-1], lost=record.lost)  # others have taken the place of those before


def _came_to(outcome: Outcome) -> tuple[RunRecord, str]:
    """The record of an attempt, and why it ended, in words."""
    try:
        record = outcome.record()
    except RunError as error:
        assert isinstance(error.record, RunRecord), "an outcome keeps it"
        return error.record, str(error).splitlines()[0]
    return record, ", ".join(f"worker {worker} {how}" for worker, how in record.lost.items())


def _completed(record: RunRecord, begun: Begun | None, outcome: Outcome) -> RunRecord:
    """With what a rank that was killed had written down up to its last checkpoint."""
    if begun is None or begun.logs is None:
        return record
    logs = [
        log if outcome.endings[log.rank] else _up_to_checkpoint(log, Path(begun.logs, LOG), begun.moment)
        for log in record.logs
    ]
    return replace(record, logs=logs)


def _up_to_checkpoint(empty: RankLog, folder: Path, since: float) -> RankLog:
    log = RankLog(empty.rank, empty.role)
    for path in sorted(folder.glob(f"*-{log.rank:03d}.pickle")):
        try:
            part = read_part(path.read_bytes())
        except (OSError, UnpicklingError):
            continue  # its times are missing, and nothing else depends on them
        if part.since >= since:
            log.ops += part.log.ops
            log.blocked += part.log.blocked
            log.spans += part.log.spans
            log.steps += part.log.steps
            log.counts = part.log.counts
    return log


def _begun(folder: Path) -> Begun | None:
    text = _read(folder / BEGUN)
    return Begun(**json.loads(text)) if text else None


def _read(path: Path) -> str | None:
    return path.read_text() if path.exists() else None
