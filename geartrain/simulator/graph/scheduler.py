"""Predicts when each operation of a training step runs: once its stream is free and its dependencies are done.

A pipeline stage has a host, a compute stream, and one communication stream per process group. A message is transferred
once it has been sent and its receive has been posted. The streams of a stage share its links; see `_SharedLink`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

from geartrain.common.op_cost import OpCost
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.async_launch import HostAndDeviceClocks
from geartrain.simulator.compute.host_work import HOST_OPS, host_resources_per_rank
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.graph.framework_overhead import framework_comm_overheads
from geartrain.simulator.graph.mesh_comm_cost import MeshCommCostModel
from geartrain.simulator.graph.nodes import (
    NEXT_GATHER,
    AsyncCollective,
    AsyncHostOp,
    MeshCollective,
    OverlappedOp,
    Repeat,
    StageRecv,
    StageSend,
    Subgraph,
    WaitEvent,
)
from geartrain.simulator.network.transfer_times import CommTime


class StreamBusyTime(NamedTuple):
    """The host and device seconds of consecutive kernels on the compute stream.

    Attributes:
        host: Time that the host needs to launch it.
        device: Time on the device if the host is far ahead.
        seconds_if_device_idle: Time until it ends if the device was idle, and so has to wait for launches.
        intra_node, network: Time for which its blocking collectives occupy the links; see `CommTime`.
    """

    host: float
    device: float
    seconds_if_device_idle: float
    intra_node: float = 0.0
    network: float = 0.0

    def concatenate(self, other: StreamBusyTime) -> StreamBusyTime:
        """Return the combined host and device times of running these kernels and then those of `other`."""
        # `other` starts once the device has finished these kernels and the host has launched them.
        from_idle = max(self.seconds_if_device_idle + other.device, self.host + other.seconds_if_device_idle)
        return StreamBusyTime(
            self.host + other.host,
            self.device + other.device,
            from_idle,
            self.intra_node + other.intra_node,
            self.network + other.network,
        )

    def repeat(self, count: int) -> StreamBusyTime:
        """Return the concatenation of `count` copies."""
        from_idle = self.seconds_if_device_idle + (count - 1) * max(self.host, self.device)
        return StreamBusyTime(
            count * self.host, count * self.device, from_idle, count * self.intra_node, count * self.network
        )


_COMPUTE_NODES = frozenset([OpCost, Subgraph, Repeat, OverlappedOp])


class OpTimeEstimator:
    """Times operators on the device of `rank`, caching the results.

    Attributes:
        programs: The subgraphs that were prepared for scheduling on this device, by the times of their collectives.
    """

    def __init__(self, placement: Placement, rank: int, compute_model: ComputeModel) -> None:
        self._placement = placement
        self._rank = rank
        self._compute_model = compute_model
        self.timing = framework_comm_overheads(compute_model)
        self._op_times = dict[OpCost, StreamBusyTime]()
        self._subgraph_times = WeakKeyDictionary[Subgraph, StreamBusyTime]()  # an estimator outlives most graphs
        self.programs = WeakKeyDictionary[Subgraph, dict[Hashable, list[_StreamOperation]]]()

    def __call__(self, node: OpCost | Subgraph) -> StreamBusyTime:
        """Return the time of an operator, or of all operators of a subgraph."""
        if isinstance(node, Subgraph):
            time = self._subgraph_times.get(node)
            if time is None:
                time = self._time_subgraph(node)
                self._subgraph_times[node] = time
            return time
        time = self._op_times.get(node)
        if time is None:
            time = self._time_op(node)
            self._op_times[node] = time
        return time

    def _time_subgraph(self, graph: Subgraph) -> StreamBusyTime:
        # This is `concatenate` without the intermediate tuples, which took much of a prediction's time.
        host = 0.0
        device = 0.0
        from_idle = 0.0
        known: dict[int, StreamBusyTime] = {}  # a step repeats a few passes, and a pass a few blocks
        for node in graph.operations:
            if type(node) in _COMPUTE_NODES:
                time = known.get(id(node))
                if time is None:
                    time = self(node)  # type: ignore[arg-type]
                    known[id(node)] = time
                from_idle += time.device
                if from_idle < host + time.seconds_if_device_idle:
                    from_idle = host + time.seconds_if_device_idle
                host += time.host
                device += time.device
        time = StreamBusyTime(host, device, from_idle)
        return time.repeat(graph.count) if type(graph) is Repeat else time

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


class StreamWork(NamedTuple):
    """The seconds for which a part of a step occupies a stage's streams, however it is scheduled.

    Attributes:
        kernels: The device's time for kernels alone.
        blocking: The time of the compute stream, which also runs the blocking collectives.
        communication: The time of all collectives within the stage.
        by_stream: The time of the host, and that of each process group's asynchronous collectives.
    """

    kernels: float
    blocking: float
    communication: float
    by_stream: dict[Hashable, float]


def stream_work(
    graphs: Sequence[Subgraph], stage: int, timer: OpTimeEstimator, network: MeshCommCostModel | None
) -> list[StreamWork]:
    """Return the work that each of `graphs` gives to the streams of a pipeline stage, without scheduling it."""
    simulator = _PipelineStageSimulator(stage, timer, network, {})
    return [simulator.stream_work(graph) for graph in graphs]


def blocking_seconds(graph: Subgraph, stage: int, timer: OpTimeEstimator, network: MeshCommCostModel | None) -> float:
    """Return `StreamWork.blocking` of a block's pass, without the work of preparing it for scheduling."""
    if network is None:
        return timer(graph).device

    def comm_seconds(part: Subgraph) -> float:
        seconds = sum([count * network.seconds(call, stage) for call, count in part.comm_call_counts.items()])
        return seconds / timer.timing.collective_efficiency

    seconds = timer(graph).device + comm_seconds(graph)
    for node in graph.operations:
        if type(node) is OverlappedOp:
            seconds -= min(timer(node).device, comm_seconds(node))
    return seconds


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
    return max(stage.end_time for stage in stages)


class _SharedLink:
    """A stage's busiest link inside a node, or between nodes, which all of its transfers have to share.

    The link works off the bytes in the order in which transfers were issued. If two streams keep it busy, they finish
    as late as under the simulator's fair sharing. But a fixed order needs no event queue, and guarantees that slower
    hardware never shortens a step.
    """

    def __init__(self) -> None:
        self.free_at = 0.0  # when all bytes so far can have passed

    def send_in_background(self, issued: float, busy: float) -> float:
        """Occupy the link for `busy` seconds, and return the earliest end of that transfer."""
        if not busy:
            return 0.0
        if self.free_at < issued:
            self.free_at = issued
        self.free_at += busy
        return self.free_at

    def send_blocking(self, issued: float, busy: float, end_if_alone: float) -> float:
        """Occupy the link with a transfer that compute waits for, and return its end.

        It gets at least half of the link, instead of waiting for a long queue such as that of prefetched parameters.
        """
        end = self.send_in_background(issued, busy)
        if end <= end_if_alone:
            return end_if_alone
        return min(end, end_if_alone + busy)


_StreamOperation = StreamBusyTime | MeshCollective | AsyncCollective | AsyncHostOp | StageSend | StageRecv | WaitEvent
_NEVER_MERGED = frozenset([AsyncCollective, AsyncHostOp, StageSend, StageRecv, WaitEvent])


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
        self._intra_node_link = _SharedLink()
        self._network_link = _SharedLink()
        self._events: dict[Hashable, float] = {None: 0.0}
        self._gather_ends = deque[float]()
        self._receives: dict[Hashable, tuple[StageRecv, float]] = {}
        self._num_cross_stage_calls = defaultdict[Hashable, int](int)
        self._comm_times: dict[Hashable, CommTime] = {}
        self._recv_times: dict[tuple[int, int], tuple[CommTime, float]] = {}
        self._flattened: dict[Subgraph, list[_StreamOperation]] = {}

    @property
    def end_time(self) -> float:
        """When the stage has run all operations so far, and its links have carried all their bytes."""
        return max(self.now, self._intra_node_link.free_at, self._network_link.free_at)

    def run(self, graph: Subgraph) -> Iterator[bool]:
        """Advance the clocks through a step's operations, yielding True whenever another stage must go first."""
        for node in self._flatten_subgraph(graph):
            if type(node) is StreamBusyTime:
                host, device, seconds_if_device_idle, intra_node, network = node
                end = self.now + device
                if end < self._host + seconds_if_device_idle:
                    end = self._host + seconds_if_device_idle
                if intra_node or network:
                    end = self._send_blocking(self.now, node, end)
                self.now = end
                self._host += host
            elif type(node) is WaitEvent:
                if node.event is NEXT_GATHER:
                    self._events[NEXT_GATHER] = self._gather_ends.popleft()
                elif node.event in self._receives:
                    while node.event not in self._posted:
                        yield True
                    self._finish_recv(*self._receives.pop(node.event))
                if self.now < self._events[node.event]:
                    self.now = self._events[node.event]
                if node.blocks_host:
                    self._host = max(self._host, self.now)
            elif type(node) is StageSend:
                self._posted[node.tag] = self.now
            elif type(node) is StageRecv:
                self._receives[node.tag] = (node, self.now)
            elif type(node) is AsyncCollective:
                self._start_collective(node)
            elif type(node) is AsyncHostOp:
                self._enqueue(node, node.stream, self._timer(node.op).device, earliest_end=0.0)
            elif type(node) is MeshCollective:
                yield from self._run_cross_stage_collective(node)

    def stream_work(self, graph: Subgraph) -> StreamWork:
        """Add up the times of the operations of `graph`, without advancing the clocks."""
        blocking = 0.0
        by_stream = defaultdict[Hashable, float](float)
        for node in self._merge_operations(graph):
            if isinstance(node, StreamBusyTime):
                blocking += node.device
                by_stream["host"] += node.host
            elif isinstance(node, AsyncCollective):
                by_stream[node.collective.axes] += self._comm_time(node.collective, self._stage).seconds
        communication = 0.0
        for call, count in graph.comm_call_counts.items():
            if isinstance(call, MeshCollective) and not call.stages:
                communication += count * self._comm_time(call, self._stage).seconds
        return StreamWork(self._timer(graph).device, blocking, communication, by_stream)

    def _start_collective(self, node: AsyncCollective) -> None:
        time = self._comm_time(node.collective, self._stage)
        intra_node_end = self._intra_node_link.send_in_background(self.now, time.intra_node)
        network_end = self._network_link.send_in_background(self.now, time.network)
        self._enqueue(node, node.collective.axes, time.seconds, earliest_end=max(intra_node_end, network_end))

    def _send_blocking(self, issued: float, time: CommTime | StreamBusyTime, end_if_alone: float) -> float:
        end = end_if_alone
        if time.intra_node:
            end = self._intra_node_link.send_blocking(issued, time.intra_node, end_if_alone)
        if time.network:
            end = max(end, self._network_link.send_blocking(issued, time.network, end_if_alone))
        return end

    def _enqueue(
        self, node: AsyncCollective | AsyncHostOp, stream: Hashable, seconds: float, earliest_end: float
    ) -> None:
        start = max(self.now, self._stream_free[stream], self._events[node.after])
        end = max(start + seconds, earliest_end)
        self._stream_free[stream] = end
        self._events[node.event] = end
        if node.event is NEXT_GATHER:
            self._gather_ends.append(end)

    def _comm_time(self, node: MeshCollective | StageSend, stage: int) -> CommTime:
        time = self._comm_times.get((node, stage))
        if time is None:
            time = CommTime(0.0)
            if self._network is not None:
                # What a framework loses is waiting for the slowest rank, during which the links are free.
                seconds, intra_node, network = self._network.time(node, stage)
                time = CommTime(seconds / self._timer.timing.collective_efficiency, intra_node, network)
            self._comm_times[node, stage] = time
        return time

    def _finish_recv(self, node: StageRecv, posted: float) -> None:
        source, nbytes, tag = node
        if self._network is None:
            self._events[tag] = max(posted, self._posted[tag])
            return
        start = max(posted, self._posted[tag], self._stream_free[source])
        key = (source, nbytes)
        if key not in self._recv_times:
            message = self._comm_time(StageSend(self._stage, nbytes, 0), source)
            one_byte = self._comm_time(StageSend(self._stage, 1, 0), source)
            self._recv_times[key] = (message, one_byte.seconds)
        time, latency = self._recv_times[key]
        # A stage sends as many bytes as it receives, so counting only these is enough.
        end = self._send_blocking(start, time, start + time.seconds)
        self._events[tag] = end
        # The sender's next message can start while the last bytes of this one are still in flight.
        self._stream_free[source] = end - latency

    def _run_cross_stage_collective(self, node: MeshCollective) -> Iterator[bool]:
        """Wait until all stages of the collective have reached it. Calls are matched by their order."""
        self._num_cross_stage_calls[node.stages] += 1
        call = (node.stages, self._num_cross_stage_calls[node.stages])
        self._posted[call, self._stage] = self.now
        while not all((call, stage) in self._posted for stage in node.stages):
            yield True
        last_arrival = max(self._posted[call, stage] for stage in node.stages)
        time = self._comm_time(node, self._stage)
        self.now = self._send_blocking(last_arrival, time, last_arrival + time.seconds)

    def _time_blocking_collective(self, node: MeshCollective) -> StreamBusyTime:
        seconds, intra_node, network = self._comm_time(node, self._stage)
        launch_seconds = self._timer.timing.host_time
        return StreamBusyTime(launch_seconds, seconds, launch_seconds + seconds, intra_node, network)

    def _time_overlapped_op(self, node: OverlappedOp) -> StreamBusyTime:
        """Return the time of an operator that overlaps with collectives: the longer of compute and communication."""
        compute = self._timer(node)
        if self._network is None:
            return compute
        seconds = 0.0
        intra_node = 0.0
        network = 0.0
        for call, count in node.comm_call_counts.items():
            time = self._comm_time(call, self._stage)
            seconds += count * time.seconds
            intra_node += count * time.intra_node
            network += count * time.network
        launch_seconds = self._timer.timing.host_time * sum(node.comm_call_counts.values())
        return StreamBusyTime(
            host=launch_seconds + compute.host,
            device=max(seconds, compute.device),
            seconds_if_device_idle=launch_seconds + max(seconds, compute.seconds_if_device_idle),
            intra_node=intra_node,
            network=network,
        )

    def _flatten_subgraph(self, graph: Subgraph) -> list[_StreamOperation]:
        """Flatten nested operations, merging consecutive kernels and blocking collectives into one duration."""
        program = self._flattened.get(graph)
        if program is None:
            # Other stages and layouts run the same blocks, mostly with equally fast collectives.
            programs = self._timer.programs.setdefault(graph, {})
            key = self._blocking_comm_times(graph)
            if key not in programs:
                programs[key] = self._merge_operations(graph)
            program = programs[key]
            self._flattened[graph] = program
        return program

    def _blocking_comm_times(self, graph: Subgraph) -> Hashable:
        calls = [call for call in graph.comm_call_counts if isinstance(call, MeshCollective) and not call.stages]
        if self._network is None and calls:
            return None
        return tuple([self._comm_time(call, self._stage) for call in calls])

    def _merge_operations(self, graph: Subgraph) -> list[_StreamOperation]:
        program: list[_StreamOperation] = []
        for node in graph.operations:
            part: Sequence[_StreamOperation]
            if type(node) in _NEVER_MERGED:
                program.append(node)  # type: ignore[arg-type]
                continue
            if type(node) is Subgraph:
                part = self._flattened.get(node) or self._flatten_subgraph(node)
            elif type(node) is OpCost:
                part = (self._timer(node),)
            elif type(node) is Repeat:
                part = _repeat_program(self._merge_operations(node), node.count)
            elif type(node) is OverlappedOp:
                part = (self._time_overlapped_op(node),)
            else:
                assert type(node) is MeshCollective
                if node.stages:
                    part = (node,)
                elif self._network is None:
                    continue
                else:
                    part = (self._time_blocking_collective(node),)
            if program and part and type(program[-1]) is StreamBusyTime and type(part[0]) is StreamBusyTime:
                program[-1] = program[-1].concatenate(part[0])
                program += part[1:]
            else:
                program += part
        return program


def _repeat_program(program: list[_StreamOperation], count: int) -> list[_StreamOperation]:
    """Return `count` copies of a program, with the kernels at the end of one merged with those that start the next."""
    if not program or type(program[0]) is not StreamBusyTime or type(program[-1]) is not StreamBusyTime:
        return program * count
    if len(program) == 1:
        return [program[0].repeat(count)]
    joined = [*program[1:-1], program[-1].concatenate(program[0])]
    return program[:1] + joined * (count - 1) + program[1:]
