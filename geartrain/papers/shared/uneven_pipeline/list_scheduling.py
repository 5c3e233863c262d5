"""Computes pipeline timing, either by greedy list scheduling as in the SPP paper or for a fixed schedule.

A micro-batch is a chain of 4P - 2 ops over P model chunks:

    F on chunk 0, channel 0, F on chunk 1, ..., F on chunk P-1, B on chunk P-1, channel P-2, ..., B on chunk 0

Stages and channels run one op at a time without preemption. In list scheduling, an idle resource starts the ready op
furthest along its chain, with ties going to the lowest micro-batch. After its last backward, stage n all-reduces its
gradients in time A_n, overlapped with other stages.

    T = max over stages of (end of the last backward + A_n)
    C = max(max_n (F_n + B_n), max_n max(f_n, b_n))   f_n and b_n: the two directions of a full-duplex channel
    M C <= T <= (M + 4N - 4) C + max_n A_n          with one chunk per stage and no latency

Source: Luo et al., 2022, arXiv 2204.10562. The rule is recalled, and the bound was checked numerically.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from dataclasses import dataclass
from typing import Literal, NamedTuple

from geartrain.common.errors import StrategyError
from geartrain.strategies.model_parallel.layout.pipeline_schedules import PipelineScheduleTable, ScheduleOp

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

    @property
    def busy_time(self) -> float:
        """The seconds for which a micro-batch occupies the busier direction of the channel."""
        return max(self.forward, self.backward)


@dataclass(frozen=True, kw_only=True)
class MicrobatchTimes:
    """Compute and transfer times of one micro-batch in a pipeline, in seconds.

    Attributes:
        forward, backward: Compute time of each model chunk.
        channels: Transfer times from each chunk to the next.
        all_reduce_times: Gradient all-reduce time of each stage. Its length is the number of stages.
    """

    forward: tuple[float, ...]
    backward: tuple[float, ...]
    channels: tuple[StageTransferTimes, ...]
    all_reduce_times: tuple[float, ...]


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


class _ChainOp(NamedTuple):
    """A pass or a transfer in the chain that every micro-batch goes through.

    Attributes:
        seconds: How long it occupies `resource`.
        latency: The further delay until the next op of the chain is ready.
        kind: The kind of pass, or None for a transfer.
    """

    resource: StageOrLinkId
    seconds: float
    latency: float = 0.0
    kind: Literal["F", "B"] | None = None
    chunk: int = 0


def _microbatch_chain(times: MicrobatchTimes) -> list[_ChainOp]:
    """Return the ops of one micro-batch in order: forward through all chunks, and backward through them again."""
    num_stages = len(times.all_reduce_times)
    num_chunks = len(times.forward)

    def link(source_chunk: int, target_chunk: int) -> StageOrLinkId:
        source = source_chunk % num_stages
        target = target_chunk % num_stages
        return (source, target)

    chain = []
    for chunk in range(num_chunks):
        chain.append(_ChainOp((chunk % num_stages,), times.forward[chunk], kind="F", chunk=chunk))
        if chunk + 1 < num_chunks:
            channel = times.channels[chunk]
            chain.append(_ChainOp(link(chunk, chunk + 1), channel.forward, channel.latency))
    for chunk in reversed(range(num_chunks)):
        chain.append(_ChainOp((chunk % num_stages,), times.backward[chunk], kind="B", chunk=chunk))
        if chunk > 0:
            channel = times.channels[chunk - 1]
            chain.append(_ChainOp(link(chunk, chunk - 1), channel.backward, channel.latency))
    return chain


class _Task(NamedTuple):
    """One micro-batch's op at `position` in the chain."""

    microbatch: int
    position: int


class _Event(NamedTuple):
    """The moment at which a task becomes ready or ends. `number` keeps simultaneous events in order of creation."""

    time: float
    number: int
    kind: Literal["ready", "end"]
    task: _Task


class _ScheduleSimulation:
    """Discrete-event simulation of one pipeline step, which follows `table` or, without one, schedules greedily."""

    def __init__(self, times: MicrobatchTimes, num_microbatches: int, table: PipelineScheduleTable | None) -> None:
        self._times = times
        self._num_microbatches = num_microbatches
        self._table = table
        self._chain = _microbatch_chain(times)
        self._ready: dict[StageOrLinkId, list[_Task]] = defaultdict(list)  # in order of arrival
        self._busy: set[StageOrLinkId] = set()
        self._events: list[_Event] = []  # a heap
        self._num_events = 0
        self._intervals: list[list[PassTimeInterval]] = [[] for _ in times.all_reduce_times]

    def timeline(self) -> PipelineTimeline:
        for microbatch in range(self._num_microbatches):
            self._ready[self._chain[0].resource].append(_Task(microbatch, 0))
        self._start_ready_tasks(0.0)
        while self._events:
            now = self._events[0].time
            # Handle all simultaneous events first, so that a resource chooses among everything that is ready by now.
            while self._events and self._events[0].time == now:
                self._handle_event(heapq.heappop(self._events))
            self._start_ready_tasks(now)

        num_chunks = len(self._times.forward)
        passes_per_stage = 2 * self._num_microbatches * num_chunks // len(self._intervals)
        ops_by_stage = []
        end_times = []
        for intervals, all_reduce_time in zip(self._intervals, self._times.all_reduce_times, strict=True):
            if len(intervals) != passes_per_stage:
                raise StrategyError("this pipeline schedule deadlocks (see PipelineScheduleTable.check)")
            ops_by_stage.append(tuple(interval.op for interval in intervals))
            end_times.append(intervals[-1].end + all_reduce_time)
        return PipelineTimeline(
            intervals=tuple(tuple(intervals) for intervals in self._intervals),
            stage_end_times=tuple(end_times),
            schedule_table=PipelineScheduleTable(tuple(ops_by_stage), num_chunks, self._num_microbatches),
        )

    def _handle_event(self, event: _Event) -> None:
        resource = self._chain[event.task.position].resource
        if event.kind == "end":
            self._busy.discard(resource)
        else:
            self._ready[resource].append(event.task)

    def _start_ready_tasks(self, now: float) -> None:
        for resource, ready in self._ready.items():
            if resource in self._busy or not ready:
                continue
            task = self._choose_task(resource, ready)
            if task is not None:
                ready.remove(task)
                self._busy.add(resource)
                self._start_task(task, now)

    def _choose_task(self, resource: StageOrLinkId, ready: list[_Task]) -> _Task | None:
        """Return the task that an idle resource starts, or None if its schedule makes it wait for another."""
        if self._table is None:
            return min(ready, key=lambda task: (-task.position, task.microbatch))
        is_link = len(resource) == 2
        if is_link:
            return ready[0]
        (stage,) = resource
        ops = self._table.ops_by_stage[stage]
        num_started = len(self._intervals[stage])
        if num_started == len(ops):
            return None
        op = ops[num_started]
        # Passes alternate with transfers, and backward mirrors forward.
        if op.kind == "F":
            task = _Task(op.microbatch, 2 * op.chunk)
        else:
            task = _Task(op.microbatch, len(self._chain) - 1 - 2 * op.chunk)
        return task if task in ready else None

    def _start_task(self, task: _Task, now: float) -> None:
        op = self._chain[task.position]
        end = now + op.seconds
        if op.kind is not None:
            (stage,) = op.resource
            self._intervals[stage].append(PassTimeInterval(now, end, ScheduleOp(op.kind, op.chunk, task.microbatch)))
        self._push_event(end, "end", task)
        if task.position + 1 < len(self._chain):
            self._push_event(end + op.latency, "ready", _Task(task.microbatch, task.position + 1))

    def _push_event(self, time: float, kind: Literal["ready", "end"], task: _Task) -> None:
        heapq.heappush(self._events, _Event(time, self._num_events, kind, task))
        self._num_events += 1
