"""Reduces the logs of all ranks to the numbers of a `RunResult`."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from itertools import accumulate
from statistics import fmean

from geartrain.core.results.run_result import RunResult
from geartrain.core.trace.rank_log import RankLog, RunRecord, StepLogEntry, is_reserved_step_value
from geartrain.core.trace.run_files import sorted_wait_times, to_jsonable
from geartrain.core.trace.step_times import busiest_rank_bytes, mean_step_statistics
from geartrain.core.trace.summary import summarise
from geartrain.core.trace.time_breakdown import RunBreakdown
from geartrain.trainer.loop.trainer import WorkerResult


def with_measurements(result: RunResult, record: RunRecord, breakdown: RunBreakdown) -> RunResult:
    """Add the losses, times and traffic in `record`, which may be that of a failed run, to `result`."""
    summary = summarise(record, breakdown)
    finished = list(breakdown.finished_steps())
    steps = finished[-1] + 1 if finished else result.steps  # the log of a resumed run may lack the earlier steps
    result = result.replace(steps=steps)
    result = result.with_quality(
        losses=result.quality.losses | global_losses(record.logs),
        strategy_metrics=mean_strategy_metrics(record.logs, result.quality.strategy_metrics),
    )
    result = result.with_timing(
        loss_times=_loss_times(record.logs), training_time=_training_time(record.logs), virtual=record.virtual
    )
    result = result.with_traffic(
        cumulative_bytes=_cumulative_bytes(record, breakdown), link_bytes=record.link_bytes, emulation=record.emulation
    )
    result = result.with_nodes(
        lost_workers=record.lost,
        events=to_jsonable(record.incidents),
        ranks=summary["ranks"],
        slowest_rank=summary["sentence"],
        waits=[(rank, other, seconds) for (rank, other), seconds in sorted_wait_times(breakdown)],
        counts={log.rank: log.counts for log in record.logs if log.counts},
    )
    mean = mean_step_statistics(breakdown, result.setup.warmup_steps, result.setup.steps_per_period)
    if mean is None:
        return result
    result = result.with_timing(
        timed_steps=mean.steps,
        step_time=mean.step_time,
        compute=mean.compute,
        exposed_communication=mean.exposed_communication,
        wait=mean.wait,
        max_compute=mean.max_compute,
        codec=mean.codec,
        communication=mean.communication,
        hidden_communication=mean.hidden_communication,
    )
    return result.with_traffic(
        bytes_sent_per_rank=mean.bytes_sent,
        messages=mean.messages,
        max_bytes_sent=busiest_rank_bytes(record, breakdown, result.setup.warmup_steps, result.setup.steps_per_period),
    )


def with_untraced_steps(result: RunResult, record: RunRecord) -> RunResult:
    """Extend the `result` of the `traced_part` of `record` by the later steps, of which only losses are known."""
    note = (
        f"to keep the logs small, the trace ends after step {result.steps}; "
        "step times, waits and the ranks' traffic describe the run up to there, and the losses all of it"
    )
    finished = [entry.step + 1 for entry in _worker_steps(record.logs) if entry.end >= entry.begin]
    result = result.replace(steps=max(finished, default=result.steps), notes=(*result.notes, note))
    result = result.with_quality(
        losses=result.quality.losses | global_losses(record.logs),
        strategy_metrics=mean_strategy_metrics(record.logs, result.quality.strategy_metrics),
    )
    return result.with_timing(loss_times=_loss_times(record.logs), training_time=_training_time(record.logs))


def global_losses(logs: Sequence[RankLog]) -> dict[int, float]:
    """Return each step's loss: the mean of the workers' losses, weighted by the items or samples that they average.

    Steps are counted from 1. Those without a finite loss are left out.
    """
    sums = defaultdict[int, float](float)
    weights = defaultdict[int, float](float)
    for entry in _entries_with_loss(logs):
        weight = entry.values.get("items", entry.values.get("samples", 1))
        sums[entry.step + 1] += entry.values["loss"] * weight
        weights[entry.step + 1] += weight
    losses = {}
    for step in sorted(sums):
        if weights[step] and math.isfinite(sums[step]):
            losses[step] = sums[step] / weights[step]
    return losses


def idle_steps(logs: Sequence[RankLog]) -> set[int]:
    """Return the steps, counted from 1, that all workers skipped, as when a round's clients have made their epochs."""
    entries = _worker_steps(logs)
    skipped = {entry.step + 1 for entry in entries if entry.values.get("samples") == 0}
    trained = {entry.step + 1 for entry in entries if entry.values.get("samples") != 0}
    return skipped - trained


def empty_step_warnings(logs: Sequence[RankLog]) -> list[str]:
    """Return a warning if in most steps the loss counted no items on any worker."""
    steps = set()
    steps_with_items = set()
    for entry in _entries_with_loss(logs):
        steps.add(entry.step)
        if entry.values.get("items") != 0:
            steps_with_items.add(entry.step)
    num_empty = len(steps - steps_with_items)
    if 2 * num_empty <= len(steps):
        return []
    return [f"{num_empty} of {len(steps)} steps learned nothing, because the loss counted no items; check the labels"]


def mean_strategy_metrics(logs: Sequence[RankLog], earlier: dict[str, dict[int, float]]) -> dict[str, dict[int, float]]:
    """Return the `earlier` `RunResult.quality.strategy_metrics` with those in `logs` that are finite numbers."""
    values: dict[str, dict[int, list[float]]] = {}
    for log in logs:
        if log.role != "worker":
            continue
        for entry in log.steps:
            for name, value in entry.values.items():
                if not is_reserved_step_value(name) and isinstance(value, int | float) and math.isfinite(value):
                    values.setdefault(name, {}).setdefault(entry.step + 1, []).append(value)
    metrics = dict(earlier)
    for name, values_by_step in values.items():
        means = {step: fmean(values_by_step[step]) for step in sorted(values_by_step)}
        metrics[name] = earlier.get(name, {}) | means
    return metrics


def _entries_with_loss(logs: Sequence[RankLog]) -> list[StepLogEntry]:
    """Return the workers' steps that logged a loss, rank by rank."""
    entries = []
    for log in logs:
        if log.role == "worker":
            entries += [entry for entry in log.steps if entry.values.get("loss") is not None]
    return entries


def _worker_steps(logs: Sequence[RankLog]) -> list[StepLogEntry]:
    entries = []
    for log in logs:
        if log.role == "worker":
            entries += log.steps
    return entries


def _loss_times(logs: Sequence[RankLog]) -> dict[int, float]:
    """Return `RunResult.timing.loss_times`. Like the time to target, they leave out the pauses."""
    origin = min((entry.begin for entry in _worker_steps(logs)), default=0.0)
    ends: dict[int, float] = {}
    for entry in _entries_with_loss(logs):
        end = entry.end - entry.values.get("paused_seconds", 0.0)
        ends[entry.step + 1] = max(ends.get(entry.step + 1, 0.0), end)
    # A straggler of an asynchronous strategy ends its step after later ones, so step n gets the time of the n-th end.
    return {step: end - origin for step, end in zip(sorted(ends), sorted(ends.values()), strict=True)}


def with_evaluation_times(result: RunResult, record: RunRecord) -> RunResult:
    """Add `RunResult.timing.evaluation_times`. If workers drift apart, they differ much from the `loss_times`."""
    origin = min((entry.begin for entry in _worker_steps(record.logs)), default=0.0)
    times: dict[int, float] = {}
    needs_all_workers = result.setup.effect in ("local", "gossip")  # for the mean of their models
    for log in reversed(record.logs):  # the lowest live worker evaluates, so its times are written last
        for entry in _worker_steps([log]):
            if entry.step + 1 in result.quality.evaluations and entry.end >= entry.begin:
                time = entry.end - entry.values.get("paused_seconds", 0.0) - origin
                times[entry.step + 1] = max(time, times.get(entry.step + 1, 0.0)) if needs_all_workers else time
    for worker in record.results:
        if isinstance(worker, WorkerResult):
            times.update(
                {step + 1: time - origin for step, time in worker.evaluation_times.items() if step + 1 in times}
            )
    return result.with_timing(evaluation_times=dict(sorted(times.items())))


def _cumulative_bytes(record: RunRecord, breakdown: RunBreakdown) -> dict[int, float]:
    """Return `Traffic.cumulative_bytes`. What the workers send between steps, as for an evaluation, is left out."""
    sent = defaultdict[int, float](float)
    ends = defaultdict[int, float](float)
    for rank in breakdown.ranks:
        if rank.role == "worker":
            for step in rank.steps:
                sent[step.step + 1] += step.times.bytes_sent
                ends[step.step + 1] = max(ends[step.step + 1], step.times.end)
    steps = sorted(sent)
    if not steps or steps[0] > 1:  # the log of a resumed run may lack the earlier steps
        return {}

    # A server has steps of its own, so its messages count for the first step of the workers that ends after them.
    step_ends = list(accumulate((ends[step] for step in steps), max))
    begin = min(entry.begin for entry in _worker_steps(record.logs))
    for log in record.logs:
        if log.role != "worker":
            for op in log.ops:
                index = bisect_left(step_ends, op.posted)
                if op.posted > begin and index < len(steps):
                    sent[steps[index]] += op.nbytes
    return dict(zip(steps, accumulate(sent[step] for step in steps), strict=True))


def _training_time(logs: Sequence[RankLog]) -> float | None:
    entries = _worker_steps(logs)
    ends = [entry.end for entry in entries if entry.end >= entry.begin]  # an unfinished step ends at -1
    if not ends:
        return None
    return max(ends) - min(entry.begin for entry in entries)
