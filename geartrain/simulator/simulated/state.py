"""State of a simulated run: `SimulationState` is shared by all ranks, and `RankState` is per rank."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Any, TypeVar

import torch

from geartrain.common.torch_compat import ProcessGroupTable
from geartrain.core.trace.rank_log import BlockedInterval, OpKey, RankLog, Span
from geartrain.core.trace.trace_limit import TRACE_END_SPAN
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.graph.framework_overhead import framework_comm_overheads
from geartrain.simulator.network.transfer_times import RoutedCollective, route_collective, route_uneven_all_to_all
from geartrain.simulator.simulated.compute_pool import ComputePool
from geartrain.simulator.simulated.discrete_event.network import FluidNetwork
from geartrain.simulator.simulated.discrete_event.scheduler import ErrorFactory, Scheduler, SimEvent, SimThread
from geartrain.simulator.simulated.overlap_slowdown import OverlapSlowdown
from geartrain.simulator.simulated.preemption import SimulatedPreemption
from geartrain.simulator.simulated.shared_device import SharedDevice

_T = TypeVar("_T")

if TYPE_CHECKING:
    from geartrain.core.control_plane import Availability
    from geartrain.simulator.cluster.fault_schedule import FaultSchedule
    from geartrain.simulator.simulated.tape import RankTape


@dataclass(frozen=True, slots=True)
class CollectiveNetworkLoad:
    """The latency and the bytes per network link of one built-in collective, such as `dist.all_reduce`.

    Attributes:
        algorithm: Name of the algorithm, e.g. "ring".
        latency: Seconds before the busiest link is continuously busy: latency terms plus waits for earlier rounds.
        max_link_bytes: Bytes on the busiest link.
        bytes_by_link: Bytes on each link, used as the weights of a flow of size `max_link_bytes`.
        traffic_by_rank: Payload bytes and message count sent by each group rank.
    """

    algorithm: str
    latency: float
    max_link_bytes: float
    bytes_by_link: dict[int, float]
    traffic_by_rank: tuple[tuple[int, int], ...]


@dataclass(slots=True)
class RankState:
    """The simulation state of one rank."""

    rank: int
    log: RankLog
    process_group_table: ProcessGroupTable = field(default_factory=ProcessGroupTable)
    step: int | None = None
    resample_speed: Callable[[], None] | None = None  # set if the speed varies; for programs that mark no steps
    context: Any = None  # the rank's `Context`, once created
    overlap: OverlapSlowdown = field(default_factory=OverlapSlowdown)
    max_log_entries: int | None = None
    has_spawned: bool = False  # whether it has ever started a background task
    _first_pending_op: int = 0
    _trace_end: float | None = None
    _traced_lengths: tuple[int, int, int] = (0, 0, 0)

    def limit_log(self, now: float) -> None:
        """End the trace once the log is full, and from then on drop all finished entries but steps."""
        log = self.log
        if self._trace_end is None:
            num_entries = len(log.ops) + len(log.blocked) + len(log.spans) + len(log.steps)
            if self.max_log_entries is not None and num_entries >= self.max_log_entries:
                self._trace_end = now
                log.spans.append(Span(now, now, TRACE_END_SPAN, ""))
                self._traced_lengths = (len(log.ops), len(log.blocked), len(log.spans))
            return
        end = self._trace_end
        num_ops, num_blocked, num_spans = self._traced_lengths
        log.ops[num_ops:] = [op for op in log.ops[num_ops:] if op.done < 0 or op.posted <= end]
        log.blocked[num_blocked:] = [wait for wait in log.blocked[num_blocked:] if wait.begin <= end]
        log.spans[num_spans:] = [span for span in log.spans[num_spans:] if span.end <= end]
        self._first_pending_op = min(self._first_pending_op, num_ops)

    def has_pending_communication(self) -> bool:
        """Return whether a collective, send or receive that this rank has posted is still incomplete."""
        ops = self.log.ops
        while self._first_pending_op < len(ops) and ops[self._first_pending_op].done >= 0:
            self._first_pending_op += 1
        return self._first_pending_op < len(ops)


@dataclass(slots=True)
class SimThreadState:
    """State of one simulated thread: its rank's state and its RNG states, swapped on thread switches.

    `group_table_version` identifies the process groups that this thread has registered by name. It is negative
    until the thread starts.
    """

    rank: RankState
    simulation: SimulationState
    random: Any = None
    group_table_version: int = -1


class SimulationState:
    """Simulation state shared by all ranks: the scheduler, the network and the process groups.

    Args:
        placement: Assignment of ranks to devices. Its links form the network.
        explain: See `Scheduler`.
        compute: The run's compute model. If it includes a training framework, that also slows communication.
    """

    def __init__(self, placement: Placement, explain: ErrorFactory, compute: ComputeModel | None) -> None:
        self.placement = placement
        timing = framework_comm_overheads(compute)
        self.collective_efficiency = timing.collective_efficiency
        self.overlap_slowdown = timing.overlap_slowdown
        self.network = FluidNetwork([link.capacity * self.collective_efficiency for link in placement.links])
        self.scheduler = Scheduler(self.network, explain)
        self.compute_pool = ComputePool()
        self.ranks: list[RankState] = []
        self.worker_ranks = tuple(range(placement.num_workers))
        self.all_ranks = tuple(range(placement.num_ranks))
        self.shared_devices = {worker: SharedDevice(worker) for worker in self.worker_ranks}  # by rank
        for rank in range(placement.num_workers, placement.num_ranks):
            worker = placement.colocated_worker(rank)
            if worker is not None:
                self.shared_devices[rank] = self.shared_devices[worker]
        self.num_messages = 0
        self.first_communication_time = inf  # when any rank first posted a collective, send or receive
        self.tapes: list[RankTape] | None = None  # by rank, if the run is recorded
        self.fault_schedule: FaultSchedule  # set once the seed is known
        self.elastic = False  # whether the run continues after a worker is killed
        self.availability: Availability | None = None  # set if workers may leave and join
        self.preemption = SimulatedPreemption()
        self.lost_ranks: dict[int, str] = {}  # failed rank -> cause, if the other ranks continue
        self.loss_detected_at = 0.0  # when the other ranks detect the latest failure
        self.loses_datagrams = False
        self.sample_delivery: Callable[[Sequence[int]], bool] = lambda links: True  # whether a datagram arrives
        self.shared_tensors: dict[tuple[int, int], torch.Tensor] = {}  # by (first rank that shares it, index)
        self.shared_values: dict[Hashable, Any] = {}  # see `ControlPlane.compute_once`
        self.control_logs: dict[str, Any] = {}  # out-of-band messages between ranks, by log name
        self.notes: list[str] = []  # caveats about the run, shown with its results
        self._load_cache: dict[tuple[Any, ...], CollectiveNetworkLoad] = {}
        self._registries: dict[type, dict[Hashable, Any]] = {}

    def shared_objects_of_type(self, cls: type[_T]) -> dict[Hashable, _T]:
        """Return the mutable table of `cls` instances that all ranks share, such as process group states."""
        return self._registries.setdefault(cls, {})

    def collective_link_load(
        self, kind: str, ranks: tuple[int, ...], nbytes: int, element_size: int, root: int
    ) -> CollectiveNetworkLoad:
        """Return the latency and the bytes per network link of a collective whose unsharded tensor has `nbytes`."""
        key = (kind, ranks, nbytes, element_size, root)
        load = self._load_cache.get(key)
        if load is None:
            routed = route_collective(self.placement, kind, ranks, nbytes, element_size=element_size, root=root)
            load = self._load_cache[key] = _network_load(routed)
        return load

    def uneven_all_to_all_load(
        self, ranks: tuple[int, ...], split_bytes: Sequence[Sequence[int]]
    ) -> CollectiveNetworkLoad:
        """Return the latency and bytes per link of an all-to-all where rank i sends `split_bytes[i][j]` to rank j."""
        return _network_load(route_uneven_all_to_all(self.placement, ranks, split_bytes))

    def link_bytes(self) -> dict[str, float]:
        """Return the bytes carried so far by each link, omitting unused links."""
        links = zip(self.placement.links, self.network.link_bytes, strict=True)
        return {link.name: carried for link, carried in links if carried}

    def wait(self, event: SimEvent, key: OpKey | None, reason: str, deadline: float | None = None) -> bool:
        """Block on `event`, record the blocked time, and return whether the event fired.

        A point-to-point message's `CommOp.key` is known only after the wait, so it must be recorded afterwards.
        """
        self.scheduler.depends_on_timing = True  # a tape holds only the waits for collectives and messages
        thread = self.scheduler.current_thread()
        begin = thread.now
        fired = self.scheduler.wait(event, deadline)
        self.record_blocked(thread, begin, key, reason)
        return fired

    def sleep(self, seconds: float) -> None:
        """Sleep for `seconds` of virtual time."""
        scheduler = self.scheduler
        self.wait(SimEvent("sleep"), None, "sleep", scheduler.current_thread().now + max(0.0, seconds))

    def record_blocked(self, thread: SimThread, begin: float, key: OpKey | None, reason: str) -> None:
        if thread.now > begin:
            rank: RankState = thread.state.rank
            rank.log.blocked.append(BlockedInterval(begin, thread.now, key, thread.name, reason))
            if rank.resample_speed is not None and rank.step is None:
                rank.resample_speed()
            if not thread.name:
                rank.overlap.record_stall(begin, thread.now)
                if not rank.has_pending_communication():  # which would hide the delay
                    thread.now += rank.overlap.pop_compute_delay()


def _network_load(routed: RoutedCollective) -> CollectiveNetworkLoad:
    loads = {link: float(nbytes) for link, nbytes in routed.bytes_per_link.items()}
    busiest = max(loads.values(), default=0.0)
    return CollectiveNetworkLoad(routed.algorithm, routed.overhead_seconds, busiest, loads, routed.traffic_per_rank)


def format_ranks(ranks: Sequence[int], max_ranges: int = 8) -> str:
    """Format ranks compactly, e.g. `rank 3` or `ranks 0-3, 7`."""
    ordered = sorted(ranks)
    if not ordered:
        return "no rank"
    ranges: list[list[int]] = []
    for rank in ordered:
        if ranges and ranges[-1][1] == rank - 1:
            ranges[-1][1] = rank
        else:
            ranges.append([rank, rank])
    parts = [str(a) if a == b else f"{a}-{b}" if b > a + 1 else f"{a}, {b}" for a, b in ranges]
    text = ", ".join(parts[:max_ranges]) + (", ..." if len(parts) > max_ranges else "")
    return f"{'rank' if len(ordered) == 1 else 'ranks'} {text}"
