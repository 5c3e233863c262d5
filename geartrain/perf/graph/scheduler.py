"""Predicts when each operation of a training step runs: once its stream is free and its dependencies are done.

A pipeline stage has a host, a compute stream, and one communication stream per process group. A message is transferred
once it has been sent and its receive has been posted. Different streams do not slow each other down here; the simulator
models that contention when it replays the graph.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple

from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.async_launch import HostAndDeviceClocks
from geartrain.perf.compute.host_work import HOST_OPS, host_resources_per_rank
from geartrain.perf.compute.models import ComputeModel, OpCost
from geartrain.perf.graph.framework_overhead import framework_comm_overheads
from geartrain.perf.graph.mesh_comm_cost import MeshCommCostModel
from geartrain.perf.graph.nodes import (
    Allocate,
    AsyncCollective,
    AsyncHostOp,
    MeshCollective,
    OverlappedOp,
    StageRecv,
    StageSend,
    Subgraph,
    WaitEvent,
)


class StreamBusyTime(NamedTuple):
    """The host and device seconds of consecutive kernels on the compute stream.

    Attributes:
        host: Time that the host needs to launch it.
        device: Time on the device if the host is far ahead.
        seconds_if_device_idle: Time until it ends if the device was idle, and so has to wait for launches.
    """

    host: float
    device: float
    seconds_if_device_idle: float

    def concatenate(self, other: StreamBusyTime) -> StreamBusyTime:
        """Return the combined host and device times of running these kernels and then those of `other`."""
        # `other` starts once the device has finished these kernels and the host has launched them.
        from_idle = max(self.seconds_if_device_idle + other.device, self.host + other.seconds_if_device_idle)
        return StreamBusyTime(self.host + other.host, self.device + other.device, from_idle)


class OpTimeEstimator:
    """Times operators on the device of `rank`, caching the results."""

    def __init__(self, placement: Placement, rank: int, compute_model: ComputeModel) -> None:
        self._placement = placement
        self._rank = rank
        self._compute_model = compute_model
        self.timing = framework_comm_overheads(compute_model)
        self._cache = dict[OpCost | Subgraph, StreamBusyTime]()

    def __call__(self, node: OpCost | Subgraph) -> StreamBusyTime:
        """Return the time of an operator, or of all operators of a subgraph."""
        time = self._cache.get(node)
        if time is not None:
            return time
        time = self._time_op(node) if isinstance(node, OpCost) else self._time_subgraph(node)
        self._cache[node] = time
        return time

    def _time_subgraph(self, graph: Subgraph) -> StreamBusyTime:
        total = StreamBusyTime(0.0, 0.0, 0.0)
        for node in graph.nodes:
            if isinstance(node, (OpCost, Subgraph)):
                total = total.concatenate(self(node))
        return total

    def _time_op(self, op: OpCost) -> StreamBusyTime:
        device = self._placement.device(self._rank)
        speed = self._placement.speed(self._rank)
        if op.name in HOST_OPS:
            seconds = host_resources_per_rank(self._placement, self._rank).seconds(op) or 0.0
        elif self._compute_model.is_async:
            clocks = HostAndDeviceClocks()
            launches = self._compute_model.launches(op, device)
            for launch in launches:
                clocks.advance_by_kernel(launch)
            device_seconds = sum(launch.device for launch in launches)
            return StreamBusyTime(clocks.host / speed, device_seconds / speed, clocks.device / speed)
        else:
            seconds = self._compute_model.seconds(op, device) / speed
        return StreamBusyTime(0.0, seconds, seconds)


def simulate_step_time(
    graphs: Sequence[Subgraph], timers: Sequence[OpTimeEstimator], network: MeshCommCostModel | None
) -> float:
    """Return the seconds until the last pipeline stage has finished a step.

    Args:
        graphs, timers: The graph and the device of each stage.
        network: Communication costs. With None communication is free, which leaves compute and pipeline bubbles.
    """
    posted = dict[Hashable, float]()  # times of sends, and of arrivals at collectives across stages
    stages = [_PipelineStageSimulator(stage, timer, network, posted) for stage, timer in enumerate(timers)]
    return _simulate_all_stages(stages, graphs, posted)


class StageTimelineSpan(NamedTuple):
    """An interval on a pipeline stage's predicted timeline, in seconds from the start of the training step.

    `kind` is "compute", "exposed" (blocked by a collective), "wait" (for another stage) or "in_flight".
    """

    kind: str
    name: str
    start: float
    end: float


def simulate_step_timeline(
    graphs: Sequence[Subgraph], timers: Sequence[OpTimeEstimator], network: MeshCommCostModel
) -> list[list[StageTimelineSpan]]:
    """Schedule a step like `simulate_step_time`, and return the activities of each pipeline stage."""
    posted = dict[Hashable, float]()
    stages = [_TimelineRecordingSimulator(stage, timer, network, posted) for stage, timer in enumerate(timers)]
    _simulate_all_stages(stages, graphs, posted)
    return [stage.spans for stage in stages]


def _simulate_all_stages(
    stages: Sequence[_PipelineStageSimulator], graphs: Sequence[Subgraph], posted: dict[Hashable, float]
) -> float:
    """Advance all pipeline stages to the end of the step, and return that time in seconds."""
    running = [stage.run(graph) for stage, graph in zip(stages, graphs, strict=True)]
    while running:
        before = (len(posted), len(running))
        # Each stage runs until it has to wait for another one. It drops out when it has finished.
        running = [program for program in running if next(program, False)]
        assert (len(posted), len(running)) != before, "the step graph deadlocks"
    return max(stage.now for stage in stages)


_StreamOperation = StreamBusyTime | MeshCollective | AsyncCollective | AsyncHostOp | StageSend | StageRecv | WaitEvent


class _PipelineStageSimulator:
    """Tracks the predicted time of one pipeline stage's host, compute stream and communication streams."""

    def __init__(
        self, stage: int, timer: OpTimeEstimator, network: MeshCommCostModel | None, posted: dict[Hashable, float]
    ) -> None:
        self._stage = stage
        self._timer = timer
        self._network = network
        self._posted = posted
        self.now = 0.0  # when the compute stream is free
        self._host = 0.0  # when the host has launched everything so far
        self._stream_free = defaultdict[Hashable, float](float)
        self._events: dict[Hashable, float] = {None: 0.0}
        self._receives: dict[Hashable, tuple[StageRecv, float]] = {}
        self._num_cross_stage_calls = defaultdict[Hashable, int](int)
        self._flattened: dict[Subgraph, list[_StreamOperation]] = {}

    def run(self, graph: Subgraph) -> Iterator[bool]:
        """Advance the clocks through a step's operations, yielding True whenever another stage must go first."""
        for node in self._iter_operations(graph):
            if isinstance(node, StreamBusyTime):
                self.now = max(self.now + node.device, self._host + node.seconds_if_device_idle)
                self._host += node.host
            elif isinstance(node, WaitEvent):
                if node.event in self._receives:
                    yield from self._simulate_recv(*self._receives.pop(node.event))
                self.now = max(self.now, self._events[node.event])
                if node.blocks_host:
                    self._host = max(self._host, self.now)
            elif isinstance(node, AsyncCollective):
                self._enqueue(node, node.collective.axes, self._comm_seconds(node.collective, self._stage))
            elif isinstance(node, AsyncHostOp):
                self._enqueue(node, node.stream, self._timer(node.op).device)
            elif isinstance(node, StageSend):
                self._posted[node.tag] = self.now
            elif isinstance(node, StageRecv):
                self._receives[node.tag] = (node, self.now)
            else:
                yield from self._run_cross_stage_collective(node)

    def _iter_operations(self, graph: Subgraph) -> Iterator[_StreamOperation]:
        return iter(self._flatten_subgraph(graph))

    def _enqueue(self, node: AsyncCollective | AsyncHostOp, stream: Hashable, seconds: float) -> None:
        end = max(self.now, self._stream_free[stream], self._events[node.after]) + seconds
        self._stream_free[stream] = end
        self._events[node.event] = end

    def _comm_seconds(self, node: MeshCollective | StageSend, stage: int) -> float:
        if self._network is None:
            return 0.0
        return self._network.seconds(node, stage) / self._timer.timing.collective_efficiency

    def _simulate_recv(self, node: StageRecv, posted: float) -> Iterator[bool]:
        while node.tag not in self._posted:
            yield True
        start = max(posted, self._posted[node.tag], self._stream_free[node.stage])
        seconds = self._comm_seconds(StageSend(self._stage, node.nbytes, 0), node.stage)
        latency = self._comm_seconds(StageSend(self._stage, 1, 0), node.stage)
        self._events[node.tag] = start + seconds
        # The sender's next message can start while the last bytes of this one are still in flight.
        self._stream_free[node.stage] = start + seconds - latency

    def _run_cross_stage_collective(self, node: MeshCollective) -> Iterator[bool]:
        """Wait until all stages of the collective have reached it. Calls are matched by their order."""
        self._num_cross_stage_calls[node.stages] += 1
        call = (node.stages, self._num_cross_stage_calls[node.stages])
        self._posted[call, self._stage] = self.now
        while not all((call, stage) in self._posted for stage in node.stages):
            yield True
        last_arrival = max(self._posted[call, stage] for stage in node.stages)
        self.now = last_arrival + self._comm_seconds(node, self._stage)

    def _time_overlapped_op(self, node: OverlappedOp) -> StreamBusyTime:
        """Return the time of an operator that overlaps with collectives: the longer of compute and communication."""
        compute = self._timer(node)
        if self._network is None:
            return compute
        seconds = sum(count * self._comm_seconds(call, self._stage) for call, count in node.comm_call_counts.items())
        launch_seconds = self._timer.timing.host_time * node.comm_call_counts.total()
        return StreamBusyTime(
            host=launch_seconds + compute.host,
            device=max(seconds, compute.device),
            seconds_if_device_idle=launch_seconds + max(seconds, compute.seconds_if_device_idle),
        )

    def _flatten_subgraph(self, graph: Subgraph) -> list[_StreamOperation]:
        """Flatten nested operations, merging consecutive kernels and blocking collectives into one duration."""
        if graph in self._flattened:
            return self._flattened[graph]
        program: list[_StreamOperation] = []
        for node in graph.nodes:
            if isinstance(node, Allocate):
                continue
            part: list[_StreamOperation]
            if isinstance(node, OverlappedOp):
                part = [self._time_overlapped_op(node)]
            elif isinstance(node, Subgraph):
                part = self._flatten_subgraph(node)
            elif isinstance(node, OpCost):
                part = [self._timer(node)]
            elif isinstance(node, MeshCollective) and not node.stages:
                if self._network is None:
                    continue
                seconds = self._comm_seconds(node, self._stage)
                launch_seconds = self._timer.timing.host_time
                part = [StreamBusyTime(launch_seconds, seconds, launch_seconds + seconds)]
            else:
                part = [node]
            if program and part and isinstance(program[-1], StreamBusyTime) and isinstance(part[0], StreamBusyTime):
                program[-1] = program[-1].concatenate(part[0])
                program.extend(part[1:])
            else:
                program.extend(part)
        self._flattened[graph] = program
        return program


class _TimelineRecordingSimulator(_PipelineStageSimulator):
    """A pipeline stage's clock that also records, in `spans`, what the stage does at which time."""

    def _iter_operations(self, graph: Subgraph) -> Iterator[_StreamOperation]:
        self.spans: list[StageTimelineSpan] = []
        in_flight = []
        for node in super()._iter_operations(graph):
            start = self.now
            awaits_stage = isinstance(node, WaitEvent) and node.event in self._receives
            yield node  # resumes once the clock has run it
            if isinstance(node, AsyncCollective):
                name = f"{node.collective.kind} over {'+'.join(node.collective.axes)}"
                seconds = self._comm_seconds(node.collective, self._stage)
                in_flight.append(self._in_flight_span(name, node.event, seconds))
            elif isinstance(node, AsyncHostOp):
                in_flight.append(self._in_flight_span(node.stream, node.event, self._timer(node.op).device))
            elif isinstance(node, StreamBusyTime):
                self._record_timeline_span("compute", "kernels", start)
            elif awaits_stage or isinstance(node, MeshCollective):
                self._record_timeline_span("wait", "waiting for another stage", start)
            else:
                self._record_timeline_span("exposed", "waiting for a transfer", start)
        self.spans += in_flight

    def _in_flight_span(self, name: str, event: Hashable, seconds: float) -> StageTimelineSpan:
        end = self._events[event]
        return StageTimelineSpan("in_flight", name, end - seconds, end)

    def _record_timeline_span(self, kind: str, name: str, start: float) -> None:
        """Record an activity that lasted from `start` until now, merged with the previous one if of the same kind."""
        if self.now <= start:
            return
        if self.spans and self.spans[-1].kind == kind:
            start = self.spans.pop().start
        self.spans.append(StageTimelineSpan(kind, name, start, self.now))
