"""Restart bookkeeping: the saved progress, failure reason and lost work of each attempt."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path

from geartrain.common.errors import RunError
from geartrain.common.storage import parse_location
from geartrain.runtime.launch.rank_exits import LaunchOutcome
from geartrain.runtime.launch.rank_process import (
    TIME_ORIGIN_FILE,
    RankJob,
    create_steps_file,
    read_current_steps,
    read_exit_reports,
)
from geartrain.runtime.launch.resume import ATTEMPT_START_FILE, LAST_SAVE_FILE, RestartAttemptInfo
from geartrain.runtime.launch.watchdog.watchdog import Watchdog
from geartrain.training.checkpoint.files import LOG_DIR
from geartrain.training.trace.incremental_logs import load_log_segment
from geartrain.training.trace.rank_log import RankLog, Restart, RunRecord
from geartrain.training.trace.restarts import RestartGeneration, merge_elastic_run_records

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class _FinishedAttempt:
    """The logs, times and exit reason of one attempt: the part of a run between two restarts.

    Attributes:
        start: None if the program never started.
        last_save_time: Time at which a script last saved.
    """

    record: RunRecord
    start: RestartAttemptInfo | None
    end_time: float
    last_save_time: float
    reason: str


class RestartTracker:
    """Tracks a run's attempts across restarts and merges their records.

    Args:
        job: Job passed to each rank.
        outcome: Outcome of the current attempt, reset at each restart.
        watchdog: Watchdog of the run.
        max_restarts: Maximum number of restarts.
    """

    def __init__(self, job: RankJob, outcome: LaunchOutcome, watchdog: Watchdog, max_restarts: int) -> None:
        self._job = job
        self._outcome = outcome
        self._watchdog = watchdog
        self.max_restarts = max_restarts
        self._past_attempts: list[_FinishedAttempt] = []

    @property
    def num_restarts(self) -> int:
        """Number of restarts so far."""
        return len(self._past_attempts)

    def prepare_restart(self, failed: Mapping[int, int]) -> None:
        """Record the finished attempt and reset the run folder. Call after all ranks have exited.

        Args:
            failed: Exit codes by failed rank.
        """
        outcome = self._outcome
        folder = Path(self._job.folder)
        now = time.monotonic()
        outcome.failed_exit_codes = dict(failed)
        self.collect_exit_reports()
        record, reason = _summarize_attempt(outcome)
        start = _read_attempt_start(folder)
        end_time = now - float(_read_text_if_exists(folder / TIME_ORIGIN_FILE) or self._job.time_origin)
        last_save_time = float(_read_text_if_exists(folder / LAST_SAVE_FILE) or 0.0)
        record = _recover_killed_logs(record, start, outcome)
        self._past_attempts.append(_FinishedAttempt(record, start, end_time, last_save_time, reason))
        logger.warning("%s; all ranks restart (%d of at most %d)", reason, self.num_restarts, self.max_restarts)
        outcome.reset()
        for path in (*folder.glob("rank-*"), folder / ATTEMPT_START_FILE, folder / LAST_SAVE_FILE):
            path.unlink(missing_ok=True)
        create_steps_file(self._job.folder, len(self._job.roles))
        self._watchdog.reset()

    def collect_exit_reports(self) -> None:
        """Store the watchdog's diagnosis and the ranks' exit reports in the run's `LaunchOutcome`."""
        self._outcome.hang_diagnosis = self._watchdog.verdict
        self._outcome.exit_reports = read_exit_reports(self._job.folder, len(self._job.roles))
        self._outcome.last_step_by_rank = read_current_steps(self._job.folder)

    def merge_records(self, record: RunRecord) -> RunRecord:
        """Return the last attempt's `record` merged with the saved progress of earlier attempts."""
        if not self._past_attempts:
            return record
        num_workers = sum(log.role == "worker" for log in record.logs)
        worker_ids = range(num_workers)
        next_start = _read_attempt_start(Path(self._job.folder)) or RestartAttemptInfo(self._past_attempts[-1].end_time)
        generations = [
            RestartGeneration(
                record=record, workers=worker_ids, start_time=next_start.start_time, steps=(next_start.step, inf)
            )
        ]
        restarts: list[Restart] = []
        for attempt in reversed(self._past_attempts):
            # An attempt that failed before it had set its clock to that of a checkpoint has an earlier end time.
            failure_time = max(attempt.end_time, next_start.checkpoint_time)
            start = attempt.start or replace(next_start, start_time=failure_time)
            save_time = next_start.checkpoint_time if next_start.log_folder else attempt.last_save_time
            until = max(start.start_time, save_time)
            generations.append(
                RestartGeneration(
                    record=attempt.record,
                    workers=worker_ids,
                    start_time=start.start_time,
                    work_lost_after=until,
                    interrupted_at=failure_time,
                    steps=(start.step, next_start.step),
                )
            )
            restarts.append(
                Restart(
                    time=failure_time,
                    resumed=next_start.start_time,
                    step=next_start.step,
                    lost_work=failure_time - until,
                    workers=num_workers,
                    why=attempt.reason,
                )
            )
            next_start = start
        merged = merge_elastic_run_records(generations[::-1], num_workers)
        return replace(merged, restarts=restarts[::-1])


def _summarize_attempt(outcome: LaunchOutcome) -> tuple[RunRecord, str]:
    """Return an attempt's record and a description of why it ended."""
    try:
        record = outcome.to_run_record()
    except RunError as error:
        assert isinstance(error.record, RunRecord), "the errors of `to_run_record` carry the record"
        return error.record, str(error).splitlines()[0]
    return record, f"a rank received {record.interrupted}"


def _recover_killed_logs(record: RunRecord, start: RestartAttemptInfo | None, outcome: LaunchOutcome) -> RunRecord:
    """Return `record` with the logs of killed ranks restored up to their last checkpoint."""
    if start is None or start.log_folder is None:
        return record
    logs = list(record.logs)
    for rank, report in enumerate(outcome.exit_reports):
        if report is None:
            logs[rank] = _load_checkpointed_log(
                logs[rank], parse_location(start.log_folder) / LOG_DIR, start.start_time
            )
    return replace(record, logs=logs)


def _load_checkpointed_log(empty: RankLog, folder: Path, since: float) -> RankLog:
    log = RankLog(empty.rank, empty.role)
    for path in sorted(folder.glob(f"*-{log.rank:03d}.json")):
        try:
            part = load_log_segment(path.read_bytes())
        except (OSError, ValueError):
            continue  # its times are missing, and nothing else depends on them
        if part.since >= since:
            log.ops += part.log.ops
            log.blocked += part.log.blocked
            log.spans += part.log.spans
            log.steps += part.log.steps
            log.counts = part.log.counts
    return log


def _read_attempt_start(folder: Path) -> RestartAttemptInfo | None:
    text = _read_text_if_exists(folder / ATTEMPT_START_FILE)
    return RestartAttemptInfo(**json.loads(text)) if text else None


def _read_text_if_exists(path: Path) -> str | None:
    return path.read_text() if path.exists() else None
