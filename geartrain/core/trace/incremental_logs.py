"""Saving of each rank's event log in increments, and merging them after the run resumes from a checkpoint.

Logs are cut while no rank is in a step. An operation in flight at a process's last cut is posted again by the resuming
process, and merging restores its original post time. Operation keys restart from zero in each process, so later ones
are prefixed with the process index.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, is_dataclass, replace
from itertools import groupby
from operator import attrgetter
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.typed_json import dump_tagged_json, load_tagged_json
from geartrain.core.trace.rank_log import BlockedInterval, CommOp, OpKey, RankLog, RunRecord, StepLogEntry


@dataclass(frozen=True)
class LogSegment:
    """The events that one rank logged since its log was last saved.

    Attributes:
        process: 0 for the original process, 1 after the first resume, and so on.
        since: Time on the run's clock at which that process started training.
        log: Entries completed since the previous cut.
        pending: Operations still in flight.
        link_bytes: Bytes per link since the process started, if the engine models links.
    """

    process: int
    since: float
    log: RankLog
    pending: tuple[CommOp, ...]
    link_bytes: dict[str, float]


def dump_log_segment(segment: LogSegment) -> bytes:
    """Serialize a log segment as JSON."""
    return dump_tagged_json(segment, _encode_entry)


def _encode_entry(value: Any) -> dict[str, Any]:
    if is_dataclass(value):
        return {attribute.name: getattr(value, attribute.name) for attribute in fields(value)}
    return {"$float": str(float(value))}  # a logged NumPy or PyTorch scalar


def load_log_segment(data: bytes) -> LogSegment:
    """Parse the output of `dump_log_segment`. Raises `ValueError` if the data is corrupt or of another type."""
    from geartrain.common.input_files import validate_data  # only a resumed run needs it

    try:
        return validate_data(LogSegment, load_tagged_json(data), "the file", "log segment", ConfigurationError)
    except ConfigurationError as error:
        raise ValueError(str(error)) from error


@dataclass
class LogSegmenter:
    """Splits one rank's growing event log into consecutive segments, so that it can be saved incrementally."""

    process: int = 0
    since: float = 0.0
    _consumed_entry_counts: tuple[int, int, int, int] = (0, 0, 0, 0)
    _unfinished_ops: list[CommOp] = field(default_factory=list)
    _unfinished_stalls: list[BlockedInterval] = field(default_factory=list)
    _unfinished_steps: list[StepLogEntry] = field(default_factory=list)

    def next_segment(self, log: RankLog, link_bytes: dict[str, float]) -> LogSegment:
        """Return the log entries completed since the last call. Unfinished entries go into a later segment."""
        num_ops, num_blocked, num_steps, num_spans = self._consumed_entry_counts
        ops = [*self._unfinished_ops, *log.ops[num_ops:]]
        blocked = [*self._unfinished_stalls, *log.blocked[num_blocked:]]
        steps = [*self._unfinished_steps, *log.steps[num_steps:]]
        self._consumed_entry_counts = (len(log.ops), len(log.blocked), len(log.steps), len(log.spans))
        self._unfinished_ops = [op for op in ops if op.done < 0]
        self._unfinished_stalls = [interval for interval in blocked if interval.end < interval.begin]
        self._unfinished_steps = [mark for mark in steps if mark.end < mark.begin]
        ended = RankLog(
            log.rank,
            log.role,
            ops=[op for op in ops if op.done >= 0],
            blocked=[interval for interval in blocked if interval.end >= interval.begin],
            spans=log.spans[num_spans:],
            steps=[mark for mark in steps if mark.end >= mark.begin],
            counts=dict(log.counts),
        )
        return LogSegment(self.process, self.since, ended, tuple(self._unfinished_ops), dict(link_bytes))


def join_log_segments(earlier: LogSegment, later: LogSegment) -> LogSegment:
    """Return one segment for two consecutive ones of a process."""
    log = replace(
        later.log,
        ops=[*earlier.log.ops, *later.log.ops],
        blocked=[*earlier.log.blocked, *later.log.blocked],
        spans=[*earlier.log.spans, *later.log.spans],
        steps=[*earlier.log.steps, *later.log.steps],
    )
    return replace(later, log=log)


def merge_log_segments(cuts: Sequence[Sequence[LogSegment]], since: float, record: RunRecord) -> RunRecord:
    """Merge the logs saved before a run was resumed with those of its last process into one record.

    Args:
        cuts: For each cut of the earlier processes, in order, the segments of all ranks.
        since: Time at which the last process started training. Its earlier entries are setup.
        record: Record of the last process. Its `wall` time is kept unchanged.
    """
    if not cuts:
        return record
    links = dict(record.link_bytes)
    for _, group in groupby(cuts, key=lambda segments: segments[0].process):
        for name, nbytes in list(group)[-1][0].link_bytes.items():
            links[name] = links.get(name, 0.0) + nbytes
    logs = [_merge_rank_log(log, [segments[rank] for segments in cuts], since) for rank, log in enumerate(record.logs)]
    return replace(record, logs=logs, link_bytes=links)


def _merge_rank_log(last: RankLog, segments: Sequence[LogSegment], since: float) -> RankLog:
    merged_log = RankLog(last.rank, last.role, end=last.end)
    pending: tuple[CommOp, ...] = ()
    for process, group in groupby(segments, key=lambda segment: segment.process):
        process_segments = list(group)
        start_time = process_segments[0].since
        final = process_segments[-1]
        log = RankLog(last.rank, last.role, counts=final.log.counts)
        for segment in process_segments:
            log.ops += segment.log.ops
            log.blocked += segment.log.blocked
            log.spans += segment.log.spans
            log.steps += segment.log.steps
        original_times = _start_times_of_reissued_comm([*log.ops, *final.pending], start_time, pending)
        _append_log(merged_log, log, process, start_time, original_times)
        pending = tuple(replace(op, posted=original_times.get(op.key, op.posted)) for op in final.pending)
    original_times = _start_times_of_reissued_comm(last.ops, since, pending)
    _append_log(merged_log, last, segments[-1].process + 1, since, original_times)
    return merged_log


def _append_log(
    merged_log: RankLog, log: RankLog, process: int, since: float, original_times: Mapping[OpKey, float]
) -> None:
    """Append one process's events to the merged log of a resumed run, omitting those from its setup."""
    reposted = {op.task_name: op.posted for op in log.ops if op.key in original_times}  # the latest per task

    def name(key: OpKey) -> OpKey:
        return (process, *key) if process else key

    for op in log.ops:
        if op.posted >= since:
            merged_log.ops.append(replace(op, key=name(op.key), posted=original_times.get(op.key, op.posted)))
    for interval in log.blocked:
        if interval.begin < since:
            continue
        if interval.key is None:
            merged_log.blocked.append(interval)
            continue
        waited_before = interval.key in original_times and interval.begin <= reposted[interval.task_name]
        begin = original_times[interval.key] if waited_before else interval.begin
        merged_log.blocked.append(replace(interval, key=name(interval.key), begin=begin))
    merged_log.spans += [span for span in log.spans if span.begin >= since]
    merged_log.steps += [mark for mark in log.steps if mark.begin >= since]
    for counter, value in log.counts.items():
        merged_log.counts[counter] = merged_log.counts.get(counter, 0.0) + value


def _start_times_of_reissued_comm(ops: Sequence[CommOp], since: float, pending: Sequence[CommOp]) -> dict[OpKey, float]:
    """Return the original start times of in-flight communication that was reissued when the run resumed."""
    reposted = sorted((op for op in ops if op.posted >= since), key=attrgetter("posted")) if pending else []
    post_times: dict[OpKey, float] = {}
    for original in pending:
        signature = (original.kind, original.task_name, original.size)
        for op in reposted:
            if (op.kind, op.task_name, op.size) == signature and op.key not in post_times:
                post_times[op.key] = original.posted
                break
    return post_times
