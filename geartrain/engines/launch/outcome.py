"""Turns the exits of a run's processes into a run record or an error."""

from __future__ import annotations

import pickle
import signal
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NoReturn

from geartrain.common.errors import DeadlockError, RankFailed, RunError
from geartrain.common.usercode.exit_guard import describe_exit_status
from geartrain.engines.launch.rank_process import EARLY_EXIT_CODE, NOT_STARTED, ExitReport, RankFailure
from geartrain.engines.launch.watchdog.verdict import HangVerdict
from geartrain.perf.trace.log import RankLog, RunRecord

_UNKNOWN_EXIT_CODE = 255
"""The exit code that `multiprocessing` reports for the children of a fork server that died."""


@dataclass
class LaunchOutcome:
    """The exit state of all processes of a run.

    Attributes:
        exit_reports: Each rank's exit report, or None if it wrote none.
        steps: Each rank's last step, or the negative `NO_STEP` or `NOT_STARTED`.
        failed: Exit code by rank of the first failure seen by the launcher. Negative for a signal.
        interrupted: Name of the signal this process received, if any.
        lost: Exit code by rank of dead workers that the run continued without.
        verdict: The watchdog's diagnosis, if it aborted the run.
        removed: Fault description by rank of lost workers that the watchdog killed.
        emulation: see `RunRecord`.
    """

    roles: tuple[str, ...]
    engine: str = "real"
    exit_reports: list[ExitReport | None] = field(default_factory=list)
    steps: list[int] = field(default_factory=list)
    failed: dict[int, int] = field(default_factory=dict)
    lost: dict[int, int] = field(default_factory=dict)
    interrupted: str | None = None
    verdict: HangVerdict | None = None
    removed: Mapping[int, str] = field(default_factory=dict)
    wall: float = 0.0
    link_bytes: dict[str, float] = field(default_factory=dict)
    emulation: dict[str, Any] = field(default_factory=dict)

    def reset(self) -> None:
        """Clear the failures of the previous attempt before a restart."""
        self.failed, self.lost, self.removed, self.verdict = {}, {}, {}, None

    def record(self) -> RunRecord:
        """Return the run record, or raise the error that ended the run with the partial record attached."""
        unreported = any(report is None and rank not in self.lost for rank, report in enumerate(self.exit_reports))
        try:
            if self.interrupted is None and (self.failed or self.verdict or unreported):
                self._raise()
        except RunError as error:
            error.record = self._record(type(error).__name__)
            raise
        return self._record(self.interrupted)

    def _record(self, interrupted: str | None) -> RunRecord:
        logs = [
            RankLog(rank, self.roles[rank]) if report is None else report.log
            for rank, report in enumerate(self.exit_reports)
        ]
        return RunRecord(
            engine=self.engine,
            logs=logs,
            results=[None if report is None else report.result for report in self.exit_reports],
            wall=self.wall,
            virtual=False,
            interrupted=interrupted,
            link_bytes=self.link_bytes,
            emulation=self.emulation,
            lost={rank: self._describe_exit(rank, status) for rank, status in sorted(self.lost.items())},
        )

    def _raise(self) -> None:
        if self.verdict is not None:
            self._raise_verdict(self.verdict)
        rank = self._root_cause_rank()
        report, step = self.exit_reports[rank], self.steps[rank] if self.steps[rank] >= 0 else None
        where, during = f"rank {rank} ({self.roles[rank]})", self._step_suffix(rank)
        if report is not None and report.failure is not None:
            _raise_failure(report.failure, rank, step, where, during)
        if report is not None and report.status == "stopped" and report.signal == signal.SIGINT:
            if _UNKNOWN_EXIT_CODE in self.failed.values():  # PyTorch also sends SIGINT when a rank's parent dies
                raise RankFailed(f"the process that started the ranks was killed{during}", rank=rank, step=step)
            self.interrupted = "SIGINT"
            return
        text = self._describe_exit(rank, self.failed.get(rank))
        by_itself = not text.startswith("was ")
        advice = "; a rank must return from its program" if by_itself else ""
        raise RankFailed(f"{where} {text}{advice}", rank=rank, step=step)

    def _raise_verdict(self, verdict: HangVerdict) -> NoReturn:
        if verdict.rank is None:
            raise DeadlockError(verdict.text)
        step = self.steps[verdict.rank]
        raise RankFailed(verdict.text, rank=verdict.rank, step=step if step >= 0 else None)

    def _step_suffix(self, rank: int) -> str:
        return "" if self.steps[rank] < 0 else f" in step {self.steps[rank]}"

    def _describe_exit(self, rank: int, status: int | None) -> str:
        """Describe the exit of a rank that did not raise, such as "was killed by SIGKILL in step 3"."""
        report = self.exit_reports[rank]
        if rank in self.removed:
            text = self.removed[rank]
        elif report is not None and report.status == "stopped":
            text = f"was stopped by {signal.Signals(report.signal).name}"
        elif status is not None and status < 0:
            text = f"was killed by {signal.Signals(-status).name}"
        elif status == EARLY_EXIT_CODE:
            text = "left early, by os._exit(0)"
        elif status:
            text = f"left early, with exit status {status}"
        else:
            text = "ended without an error message"
        return text + self._step_suffix(rank)

    def _root_cause_rank(self) -> int:
        """Return the rank to blame: one that vanished, raised, was stopped or lost a peer, in that order."""
        unreported = [rank for rank, report in enumerate(self.exit_reports) if report is None and rank not in self.lost]
        seen = [rank for rank in self.failed if rank in unreported]
        started = [rank for rank in unreported if self.steps[rank] != NOT_STARTED]
        raised = sorted(
            (report.failure.peer_lost, report.failure.timestamp, rank)
            for rank, report in enumerate(self.exit_reports)
            if report is not None and report.failure is not None
        )
        by_itself = [rank for lost, _, rank in raised if not lost]
        stopped = [rank for rank in self.failed if (report := self.exit_reports[rank]) and report.status == "stopped"]
        choices = [*seen, *by_itself, *stopped, *started, *(rank for *_, rank in raised), *unreported]
        return choices[0]


def _raise_failure(failure: RankFailure, rank: int, step: int | None, where: str, during: str) -> None:
    task = f", background task {failure.task_name!r}," if failure.task_name else ""
    trace = "".join(f"  {line}\n" for line in failure.trace.splitlines()).rstrip()
    if failure.error is not None:
        error: BaseException = pickle.loads(failure.error)
        error.add_note(f"raised on {where}{task}{during}:\n{trace}")
        raise error
    if failure.kind == "SystemExit":
        text = f"{where}{task} left early{during}, with {describe_exit_status(failure.message)}"
    else:
        text = f"{where}{task} raised {failure.kind}{during}: {failure.message}"
    if failure.peer_lost:
        text += "\n  it lost the connection to another rank, or the ranks did not make the same calls"
    raise RankFailed(f"{text}\n{trace}", rank=rank, step=step)
