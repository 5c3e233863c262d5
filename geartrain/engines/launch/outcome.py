"""`Outcome`: how the processes of a run ended, and the record or the error that it comes to."""

from __future__ import annotations

import pickle
import signal
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NoReturn

from geartrain.common.errors import DeadlockError, RankFailed, RunError
from geartrain.common.usercode.exit_guard import exit_status
from geartrain.engines.launch.rank_process import LEFT_EARLY, NOT_THERE, Ending, Failure
from geartrain.engines.launch.watchdog.verdict import Verdict
from geartrain.perf.trace.log import RankLog, RunRecord


@dataclass
class Outcome:
    """How the processes of a run ended.

    Attributes:
        endings: the word each rank left, if it did.
        steps: the step each rank was in, or `NO_STEP` or `NOT_THERE`, which are below zero.
        failed: exit status of the rank that the launcher saw fail first, by rank; below zero for a signal.
        interrupted: name of the signal that this process got, if it did.
        lost: exit status of the workers that died and that the others went on without, by rank.
        verdict: why the run was ended, if that was for want of progress.
        removed: what was wrong with the lost workers that were ended by the watchdog, by rank.
        emulation: see `RunRecord`.
    """

    roles: tuple[str, ...]
    engine: str = "real"
    endings: list[Ending | None] = field(default_factory=list)
    steps: list[int] = field(default_factory=list)
    failed: dict[int, int] = field(default_factory=dict)
    lost: dict[int, int] = field(default_factory=dict)
    interrupted: str | None = None
    verdict: Verdict | None = None
    removed: Mapping[int, str] = field(default_factory=dict)
    wall: float = 0.0
    link_bytes: dict[str, float] = field(default_factory=dict)
    emulation: dict[str, Any] = field(default_factory=dict)

    def forget(self) -> None:
        """All ranks begin again: what they had come to is not what the run comes to."""
        self.failed, self.lost, self.removed, self.verdict = {}, {}, {}, None

    def record(self) -> RunRecord:
        """What the ranks wrote down; raises the error that ended the run, if one did, with the record so far."""
        silent = any(ending is None and rank not in self.lost for rank, ending in enumerate(self.endings))
        try:
            if self.interrupted is None and (self.failed or self.verdict or silent):
                self._raise()
        except RunError as error:
            error.record = self._record(type(error).__name__)
            raise
        return self._record(self.interrupted)

    def _record(self, interrupted: str | None) -> RunRecord:
        logs = [
            RankLog(rank, self.roles[rank]) if ending is None else ending.log
            for rank, ending in enumerate(self.endings)
        ]
        return RunRecord(
            engine=self.engine,
            logs=logs,
            results=[None if ending is None else ending.result for ending in self.endings],
            wall=self.wall,
            virtual=False,
            interrupted=interrupted,
            link_bytes=self.link_bytes,
            emulation=self.emulation,
            lost={rank: self._how(rank, status) for rank, status in sorted(self.lost.items())},
        )

    def _raise(self) -> None:
        if self.verdict is not None:
            self._raise_verdict(self.verdict)
        rank = self._culprit()
        ending, step = self.endings[rank], self.steps[rank] if self.steps[rank] >= 0 else None
        where, during = f"rank {rank} ({self.roles[rank]})", self._during(rank)
        if ending is not None and ending.failure is not None:
            _raise_failure(ending.failure, rank, step, where, during)
        if ending is not None and ending.how == "stopped" and ending.signal == signal.SIGINT:
            self.interrupted = "SIGINT"
            return
        text = self._how(rank, self.failed.get(rank))
        by_itself = not text.startswith("was ")
        advice = "; a rank must return from its program" if by_itself else ""
        raise RankFailed(f"{where} {text}{advice}", rank=rank, step=step)

    def _raise_verdict(self, verdict: Verdict) -> NoReturn:
        if verdict.rank is None:
            raise DeadlockError(verdict.text)
        step = self.steps[verdict.rank]
        raise RankFailed(verdict.text, rank=verdict.rank, step=step if step >= 0 else None)

    def _during(self, rank: int) -> str:
        return "" if self.steps[rank] < 0 else f" in step {self.steps[rank]}"

    def _how(self, rank: int, status: int | None) -> str:
        """How a rank ended that did not raise: "was killed by SIGKILL in step 3"."""
        ending = self.endings[rank]
        if rank in self.removed:
            text = self.removed[rank]
        elif ending is not None and ending.how == "stopped":
            text = f"was stopped by {signal.Signals(ending.signal).name}"
        elif status is not None and status < 0:
            text = f"was killed by {signal.Signals(-status).name}"
        elif status == LEFT_EARLY:
            text = "left early, by os._exit(0)"
        elif status:
            text = f"left early, with exit status {status}"
        else:
            text = "ended without an error message"
        return text + self._during(rank)

    def _culprit(self) -> int:
        """The rank to name: one that vanished, else one that raised by itself, was stopped, or lost touch."""
        silent = [rank for rank, ending in enumerate(self.endings) if ending is None and rank not in self.lost]
        seen = [rank for rank in self.failed if rank in silent]
        there = [rank for rank in silent if self.steps[rank] != NOT_THERE]
        raised = sorted(
            (ending.failure.lost, ending.failure.when, rank)
            for rank, ending in enumerate(self.endings)
            if ending is not None and ending.failure is not None
        )
        by_itself = [rank for lost, _, rank in raised if not lost]
        stopped = [rank for rank in self.failed if (ending := self.endings[rank]) and ending.how == "stopped"]
        choices = [*seen, *by_itself, *stopped, *there, *(rank for *_, rank in raised), *silent]
        return choices[0]


def _raise_failure(failure: Failure, rank: int, step: int | None, where: str, during: str) -> None:
    lane = f", lane {failure.lane!r}," if failure.lane else ""
    trace = "".join(f"  {line}\n" for line in failure.trace.splitlines()).rstrip()
    if failure.error is not None:
        error: BaseException = pickle.loads(failure.error)
        error.add_note(f"raised on {where}{lane}{during}:\n{trace}")
        raise error
    if failure.kind == "SystemExit":
        text = f"{where}{lane} left early{during}, with {exit_status(failure.message)}"
    else:
        text = f"{where}{lane} raised {failure.kind}{during}: {failure.message}"
    if failure.lost:
        text += "\n  it lost the connection to another rank, or the ranks did not make the same calls"
    raise RankFailed(f"{text}\n{trace}", rank=rank, step=step)
