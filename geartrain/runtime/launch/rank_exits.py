"""Turns the exits of a run's processes into a run record or an error."""

from __future__ import annotations

import pickle
import signal
from dataclasses import dataclass, field
from typing import Any, NoReturn

from geartrain.common.errors import DeadlockError, RankFailed, RunError
from geartrain.common.usercode.exit_guard import describe_exit_status
from geartrain.core.trace.rank_log import RankLog, RunRecord
from geartrain.runtime.launch.rank_process import (
    EARLY_EXIT_CODE,
    NOT_STARTED,
    UNWRITABLE_FOLDER_EXIT_CODE,
    ExitReport,
    RankFailure,
)
from geartrain.runtime.launch.watchdog.hang_diagnosis import HangDiagnosis

_UNKNOWN_EXIT_CODE = 255
"""The exit code that `multiprocessing` reports for the children of a fork server that died."""


@dataclass
class LaunchOutcome:
    """The exit state of all processes of a run.

    Attributes:
        exit_reports: Each rank's exit report, or None if it wrote none.
        last_step_by_rank: Each rank's last step, or the negative `BEFORE_FIRST_STEP` or `NOT_STARTED`.
        failed_exit_codes: Exit code by rank of the first failure seen by the launcher. Negative for a signal.
        interrupted: Name of the signal this process received, if any.
        hang_diagnosis: The watchdog's diagnosis, if it aborted the run.
        emulation: see `RunRecord`.
    """

    roles: tuple[str, ...]
    engine: str = "real"
    exit_reports: list[ExitReport | None] = field(default_factory=list)
    last_step_by_rank: list[int] = field(default_factory=list)
    failed_exit_codes: dict[int, int] = field(default_factory=dict)
    interrupted: str | None = None
    hang_diagnosis: HangDiagnosis | None = None
    wall_seconds: float = 0.0
    link_bytes: dict[str, float] = field(default_factory=dict)
    emulation: dict[str, Any] = field(default_factory=dict)

    def to_run_record(self) -> RunRecord:
        """Return the run record, or raise the error that ended the run with the partial record attached."""
        unreported = self._unreported_ranks()
        try:
            if self.interrupted is None and (self.failed_exit_codes or self.hang_diagnosis or unreported):
                self._raise_root_cause()
        except RunError as error:
            error.record = self._build_run_record(type(error).__name__)
            raise
        return self._build_run_record(self.interrupted)

    def _unreported_ranks(self) -> list[int]:
        """Return the ranks that wrote no exit report."""
        return [rank for rank, report in enumerate(self.exit_reports) if report is None]

    def _build_run_record(self, interrupted: str | None) -> RunRecord:
        logs = [
            RankLog(rank, self.roles[rank]) if report is None else report.log
            for rank, report in enumerate(self.exit_reports)
        ]
        return RunRecord(
            engine=self.engine,
            logs=logs,
            results=[None if report is None else report.result for report in self.exit_reports],
            wall=self.wall_seconds,
            virtual=False,
            interrupted=interrupted,
            link_bytes=self.link_bytes,
            emulation=self.emulation,
        )

    def _raise_root_cause(self) -> None:
        if self.hang_diagnosis is not None:
            self._raise_hang_error(self.hang_diagnosis)
        rank = self._root_cause_rank()
        report = self.exit_reports[rank]
        step = self.last_step_by_rank[rank] if self.last_step_by_rank[rank] >= 0 else None
        where = f"rank {rank} ({self.roles[rank]})"
        during = self._describe_last_step(rank)
        if report is not None and report.failure is not None:
            error = rank_error(report.failure, rank, self.roles[rank], step)
            for peer, peer_report in enumerate(self.exit_reports):
                if report.failure.peer_lost and peer_report is not None and peer_report.status == "returned":
                    text = f"rank {peer} ({self.roles[peer]}) ended while others wait for it"
                    raise RankFailed(f"{text}\n  {error}", rank=peer)
            raise error
        if report is not None and report.status == "stopped" and report.signal == signal.SIGINT:
            # PyTorch also sends SIGINT when a rank's parent dies.
            if _UNKNOWN_EXIT_CODE in self.failed_exit_codes.values():
                raise RankFailed(f"the process that started the ranks was killed{during}", rank=rank, step=step)
            self.interrupted = "SIGINT"
            return
        text = self.describe_exit(rank, self.failed_exit_codes.get(rank))
        by_itself = not text.startswith("was ")
        advice = "; a rank must return from its program" if by_itself else ""
        raise RankFailed(f"{where} {text}{advice}", rank=rank, step=step)

    def _raise_hang_error(self, diagnosis: HangDiagnosis) -> NoReturn:
        if diagnosis.rank is None:
            raise DeadlockError(diagnosis.message)
        step = self.last_step_by_rank[diagnosis.rank]
        raise RankFailed(diagnosis.message, rank=diagnosis.rank, step=step if step >= 0 else None)

    def _describe_last_step(self, rank: int) -> str:
        return "" if self.last_step_by_rank[rank] < 0 else f" in step {self.last_step_by_rank[rank]}"

    def describe_exit(self, rank: int, status: int | None) -> str:
        """Describe the exit of a rank that did not raise, such as "was killed by SIGKILL in step 3"."""
        report = self.exit_reports[rank]
        if report is not None and report.status == "stopped":
            text = f"was stopped by {signal.Signals(report.signal).name}"
        elif status is not None and status < 0:
            text = f"was killed by {signal.Signals(-status).name}"
        elif status == UNWRITABLE_FOLDER_EXIT_CODE:
            text = "was unable to write to its temporary folder"
        elif status == EARLY_EXIT_CODE:
            text = "exited early, by os._exit(0)"
        elif status:
            text = f"exited early, with exit status {status}"
        else:
            text = "ended without an error message"
        return text + self._describe_last_step(rank)

    def _root_cause_rank(self) -> int:
        """Return the rank that most likely caused the run to fail.

        Ranks that died without a report come first, then those that raised, were stopped by a signal or lost a peer.
        """
        unreported = self._unreported_ranks()
        seen = [rank for rank in self.failed_exit_codes if rank in unreported]
        started = [rank for rank in unreported if self.last_step_by_rank[rank] != NOT_STARTED]
        raised = sorted(
            (report.failure.peer_lost, report.failure.timestamp, rank)
            for rank, report in enumerate(self.exit_reports)
            if report is not None and report.failure is not None
        )
        by_itself = [rank for lost, _, rank in raised if not lost]
        stopped = [
            rank
            for rank in self.failed_exit_codes
            if (report := self.exit_reports[rank]) and report.status == "stopped"
        ]
        choices = [*seen, *by_itself, *stopped, *started, *(rank for *_, rank in raised), *unreported]
        return choices[0]


def rank_error(failure: RankFailure, rank: int, role: str, step: int | None) -> BaseException:
    """Return the error that a run raises for a rank's exception: our own ones as they are, others as `RankFailed`."""
    where = f"rank {rank} ({role})"
    during = "" if step is None else f" in step {step}"
    task = f", background task {failure.task_name!r}," if failure.task_name else ""
    trace = "".join(f"  {line}\n" for line in failure.traceback.splitlines()).rstrip()
    if failure.pickled_error is not None:
        error: BaseException = pickle.loads(failure.pickled_error)
        error.add_note(f"raised on {where}{task}{during}:\n{trace}")
        return error
    if failure.exception_type == "SystemExit":
        text = f"{where}{task} exited early{during}, with {describe_exit_status(failure.message)}"
    else:
        text = f"{where}{task} raised {failure.exception_type}{during}: {failure.message}"
    if failure.peer_lost:
        text += "\n  it lost the connection to another rank, or the ranks did not make the same calls"
    return RankFailed(f"{text}\n{trace}", rank=rank, step=step)
