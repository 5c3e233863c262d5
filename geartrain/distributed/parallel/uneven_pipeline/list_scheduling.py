"""Computes pipeline timing, either by greedy list scheduling as in the SPP paper or for a fixed schedule.

A micro-batch is a chain of 4P - 2 ops over P model chunks:

    F on chunk 0, channel 0, F on chunk 1, ..., F on chunk P-1, B on chunk P-1, channel P-2, ..., B on chunk 0

Stages and channels run one op at a time without preemption. In list scheduling, an idle resource starts the ready op
furthest along its chain, with ties going to the lowest micro-batch. After its last backward, stage n all-reduces its
gradients in time A_n, overlapped with other stages.

    T = max over stages of (end of the last backward + A_n)
    C = max(max_n (F_n + B_n), max_n (f_n + b_n)),  f_n and b_n one way each with a full-duplex channel: max(f_n, b_n)
    M C <= T <= (M + 4N - 4) C + max_n A_n          with one chunk per stage and no latency

Source: Luo et al., 2022, arXiv 2204.10562. The rule is recalled, and the bound was checked numerically.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple

from geartrain.common.errors import StrategyError
from geartrain.perf.graph.pipeline_schedules import PipelineScheduleTable, ScheduleOp

StageOrLinkId = tuple[int, ...]
"""A resource that runs one op at a time: a pipeline stage `(stage,)` or a network link `(stage, stage)`.

Each direction of a full-duplex link is a separate resource, written with its source first.
"""


@dataclass(frozen=True)
class StageTransferTimes:
    """Transfer times of one micro-batch between two model chunks, in seconds.

    Attributes:
        forward, backward: Time for which activations or gradients occupy the channel.
        latency: Additional delay before they arrive.
    """

    forward: float = 0.0
    backward: float = 0.0
    latency: float = 0.0


@dataclass(frozen=True, kw_only=True)
class MicrobatchTimes:
    """Compute and transfer times of one micro-batch in a pipeline, in seconds.

    Attributes:
        forward, backward: Compute time of each model chunk.
        channels: Transfer times from each chunk to the next.
        all_reduce_times: Gradient all-reduce time of each stage. Its length is the number of stages.
        duplex: Whether channels carry both directions at once.
    """

    forward: tuple[float, ...]
    backward: tuple[float, ...]
    channels: tuple[StageTransferTimes, ...]
    all_reduce_times: tuple[float, ...]
    duplex: bool = False

    @property
    def bottleneck(self) -> float:
        """Seconds per micro-batch of the slowest pipeline stage or inter-stage link."""
        stages = len(self.all_reduce_times)
        work = [f + b for f, b in zip(self.forward, self.backward, strict=True)]
        busiest = [sum(work[stage::stages]) for stage in range(stages)]
        combine = max if self.duplex else _half_duplex_time
        return max(*busiest, *(combine(c.forward, c.backward) for c in self.channels), 0.0)

    def makespan_bound(self, num_microbatches: int) -> float:
        """Return an upper bound in seconds on a list-scheduled pipeline step, with one chunk per stage and no
        latency.
        """
        return (num_microbatches + 4 * len(self.all_reduce_times) - 4) * self.bottleneck + max(self.all_reduce_times)


def _half_duplex_time(forward: float, backward: float) -> float:
    return forward + backward


class PassTimeInterval(NamedTuple):
    """Start and end time, in seconds, of one micro-batch's forward or backward pass on a pipeline stage."""

    begin: float
    end: float
    op: ScheduleOp


@dataclass(frozen=True)
class PipelineTimeline:
    """The timed execution of a pipeline schedule.

    Attributes:
        intervals: Ops of each stage, in time order.
        stage_end_times: Time at which each stage's gradient all-reduce ends.
        schedule_table: The executed order, as a reusable schedule.
    """

    intervals: tuple[tuple[PassTimeInterval, ...], ...]
    stage_end_times: tuple[float, ...]
    schedule_table: PipelineScheduleTable

    @property
    def total(self) -> float:
        """Duration of one pipeline training step in seconds, including the gradient all-reduces."""
        return max(self.stage_end_times)


def build_greedy_list_schedule(times: MicrobatchTimes, num_microbatches: int) -> PipelineTimeline:
    """Build and time a pipeline schedule by greedy list scheduling, as in the SPP paper.

    Example:
        >>> channels = (StageTransferTimes(0.5, 0.5),)
        >>> times = MicrobatchTimes(forward=(1, 1), backward=(2, 2), channels=channels, all_reduce_times=(0, 0))
        >>> build_greedy_list_schedule(times, 4).total
        16.0
    """
    return _ScheduleSimulation(times, num_microbatches, None).timeline()


def simulate_schedule_timeline(table: PipelineScheduleTable, times: MicrobatchTimes) -> PipelineTimeline:
    """Return when each op of a given pipeline schedule runs, if links send messages in first-in, first-out order."""
    return _ScheduleSimulation(times, table.num_microbatches, table).timeline()


class _ScheduleSimulation:
    """Discrete-event simulation of one pipeline step.

    In its methods, `k` indexes the sequence of forward passes, transfers and backward passes that each micro-batch goes
    through.
    """

    def __init__(self, times: MicrobatchTimes, num_microbatches: int, table: PipelineScheduleTable | None) -> None:
        self._times = times
        self._num_microbatches = num_microbatches
        self._table = table
        self._num_chunks = len(times.forward)
        self._stages = len(times.all_reduce_times)
        self._length = 4 * self._num_chunks - 2
        self._ready: dict[StageOrLinkId, list[tuple[int, int]]] = defaultdict(
            list
        )  # (micro-batch, k), first come first
        self._busy: set[StageOrLinkId] = set()
        self._events: list[tuple[float, int, bool, int, int]] = []  # time, number, frees or arrives, micro-batch, k
        self._cursors = [0] * self._stages
        self._intervals: list[list[PassTimeInterval]] = [[] for _ in range(self._stages)]
        self._sequence = 0

    def timeline(self) -> PipelineTimeline:
        for microbatch in range(self._num_microbatches):
            self._ready[self._stage_or_link_for_op(0)].append((microbatch, 0))
        now = 0.0
        self._start_ready_ops(now)
        while self._events:
            now = self._events[0][0]
            while self._events and self._events[0][0] == now:
                self._handle_event(*heapq.heappop(self._events)[2:])
            self._start_ready_ops(now)
        rows = tuple(tuple(interval.op for interval in row) for row in self._intervals)
        if any(len(row) != 2 * self._num_microbatches * self._num_chunks // self._stages for row in rows):
            raise StrategyError("this pipeline schedule deadlocks (see PipelineScheduleTable.check)")
        ends = tuple(
            row[-1].end + all_reduce_time
            for row, all_reduce_time in zip(self._intervals, self._times.all_reduce_times, strict=True)
        )
        intervals = tuple(map(tuple, self._intervals))
        return PipelineTimeline(intervals, ends, PipelineScheduleTable(rows, self._num_chunks, self._num_microbatches))

    def _handle_event(self, frees: bool, microbatch: int, k: int) -> None:
        if frees:
            self._busy.discard(self._stage_or_link_for_op(k))
        elif k < self._length:
            self._ready[self._stage_or_link_for_op(k)].append((microbatch, k))

    def _start_ready_ops(self, now: float) -> None:
        for resource in list(self._ready):
            if resource not in self._busy and (chosen := self._choose_next_op(resource)) is not None:
                self._ready[resource].remove(chosen)
                self._busy.add(resource)
                self._start_op(now, *chosen)

    def _choose_next_op(self, resource: StageOrLinkId) -> tuple[int, int] | None:
        ready = self._ready[resource]
        if self._table is None:
            return min(ready, key=lambda entry: (-entry[1], entry[0]), default=None)
        if len(resource) == 2:
            return ready[0] if ready else None
        row = self._table.ops_by_stage[resource[0]]
        cursor = self._cursors[resource[0]]
        if cursor == len(row):
            return None
        next_op = (row[cursor].microbatch, self._op_index_in_microbatch(row[cursor]))
        return next_op if next_op in ready else None

    def _start_op(self, now: float, microbatch: int, k: int) -> None:
        seconds, latency = self._op_duration(k)
        end = now + seconds
        op = self._compute_op_at_index(microbatch, k)
        if op is not None:
            stage = op.chunk % self._stages
            self._cursors[stage] += 1
            self._intervals[stage].append(PassTimeInterval(now, end, op))
        self._push_event(end, True, microbatch, k)
        self._push_event(end + latency, False, microbatch, k + 1)

    def _push_event(self, time: float, frees: bool, microbatch: int, k: int) -> None:
        heapq.heappush(self._events, (time, self._sequence, frees, microbatch, k))
        self._sequence += 1

    def _op_duration(self, k: int) -> tuple[float, float]:
        chunk, forward = self._chunk_and_direction(k)
        if k % 2 == (0 if forward else 1):
            return (self._times.forward if forward else self._times.backward)[chunk], 0.0
        channel = self._times.channels[chunk]
        return (channel.forward if forward else channel.backward), channel.latency

    def _chunk_and_direction(self, k: int) -> tuple[int, bool]:
        """Return `(model chunk, is_forward)` of a micro-batch's `k`-th op. A transfer maps to its earlier chunk."""
        if k <= 2 * self._num_chunks - 2:
            return k // 2, True
        return (self._length - 1 - k) // 2, False

    def _stage_or_link_for_op(self, k: int) -> StageOrLinkId:
        chunk, forward = self._chunk_and_direction(k)
        if k % 2 == (0 if forward else 1):
            return (chunk % self._stages,)
        pair = (chunk % self._stages, (chunk + 1) % self._stages)
        if not self._times.duplex:
            return (min(pair), max(pair))
        return pair if forward else pair[::-1]

    def _compute_op_at_index(self, microbatch: int, k: int) -> ScheduleOp | None:
        chunk, forward = self._chunk_and_direction(k)
        if k % 2 != (0 if forward else 1):
            return None
        return ScheduleOp("F" if forward else "B", chunk, microbatch)

    def _op_index_in_microbatch(self, op: ScheduleOp) -> int:
        return 2 * op.chunk if op.kind == "F" else self._length - 1 - 2 * op.chunk
