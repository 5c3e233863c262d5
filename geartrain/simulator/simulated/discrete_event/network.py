"""A fluid network model in virtual time, in which flows share links with max-min fairness.

    sum_f weight[f, l] * rate[f] <= capacity[l]                     for every link l
    rate[f] = max over flows of l, on some full link l of f         for every flow f (its bottleneck)

A flow is either one message on the links of its route (weight 1 each) or an entire collective that loads many links at
once, each by its weight. Weights are scaled so that the largest is 1, which makes a flow's rate its throughput on its
busiest link. All flows bottlenecked on a saturated link have the same rate, and each uses bandwidth in proportion to
its weight.

When flows start or end, only the flows reachable through shared links are solved again, once per instant. Small
problems are solved in pure Python. Large ones use NumPy and freeze at once every link that is the bottleneck of all its
flows. Times are exact without contention, because a flow's progress is recomputed only when its rate changes.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from geartrain.simulator.simulated.discrete_event.max_min_fairness import fair_rates, fair_rates_vectorized

_MAX_FLOW_LINK_PAIRS_WITHOUT_NUMPY = 96
"""Largest number of (flow, link) pairs for which bandwidth shares are computed in pure Python instead of NumPy.

Limits from 64 to 128 were measured to perform equally.
"""

_MAX_LINKS_FOR_PARTIAL_SOLVE = 96
"""If new transfers use more links than this, the bandwidth shares of all transfers are recomputed (heuristic)."""

_RATE_RTOL = 1e-12
"""Relative tolerance for treating a rate as unchanged; summation order affects the last bits."""

_PARTIAL_SOLVE_RTOL = 1e-6
"""Relative safety margin for skipping unaffected flows when bandwidth shares are recomputed. Affects only speed."""


class Flow:
    """A transfer in flight, created by `FluidNetwork.start`. Only the network may modify it.

    Once it has a row in the table of arrays, its rate and progress are kept there.
    """

    __slots__ = (
        "done",
        "ended",
        "finish_time",
        "links",
        "loads",
        "own_rate",
        "remaining",
        "sequence",
        "slot",
        "table",
        "updated_at",
        "volume",
        "weights",
    )

    def __init__(
        self, sequence: int, now: float, links: Sequence[int], loads: Sequence[float], done: Callable[[float], None]
    ) -> None:
        self.sequence = sequence
        self.links = links
        self.loads = loads  # bytes over each of `links` in the whole life of the flow
        self.volume = max(loads, default=0.0)  # bytes on the busiest link
        self.weights = [load / self.volume for load in loads]
        self.done = done
        self.remaining = self.volume  # bytes left at `updated_at`
        self.updated_at = now
        self.own_rate = 0.0  # bytes per second on the busiest link, since `updated_at`
        self.finish_time = math.inf  # predicted from `remaining`, `updated_at` and `rate`
        self.ended = False
        self.slot = -1  # row in the array table, if it has one
        self.table: _VectorizedFlowTable | None = None

    @property
    def rate(self) -> float:
        """Bytes per second on the busiest link."""
        return self.own_rate if self.table is None else self.table.rates.item(self.slot)

    def __repr__(self) -> str:
        return f"Flow({self.sequence}, {self.volume:g} bytes on {len(self.links)} links)"


class FluidNetwork:
    """Simulates flows that share the bandwidth of a set of links.

    Args:
        capacities: bytes per second of each directed link, by link id; positive.

    Attributes:
        link_bytes: bytes carried by each link, added when a flow ends: exact once all flows have ended.

    The caller owns the clock: it queries `next_event`, calls `advance` at that time, and starts flows at or before it.
    Results are bitwise deterministic.

    Example:
        >>> network, ends = FluidNetwork([100.0]), []
        >>> for size in (100, 200):
        ...     _ = network.start(0.0, size, [0], ends.append)
        >>> while (now := network.next_event()) < float("inf"):
        ...     _ = network.advance(now)
        >>> ends
        [2.0, 3.0]
    """

    def __init__(self, capacities: Sequence[float]) -> None:
        self._capacities = [float(capacity) for capacity in capacities]
        for link, capacity in enumerate(self._capacities):
            if not 0 < capacity < math.inf:
                raise ValueError(f"the capacity of link {link} is {capacity!r}; expected finite bytes/s above 0")
        self.link_bytes: list[float] = [0.0] * len(self._capacities)
        # For each link, its flows with their weights, by sequence number.
        self._flows_by_link: list[dict[int, tuple[Flow, float]]] = [{} for _ in self._capacities]
        self._active: dict[int, Flow] = {}
        self._heap: list[tuple[float, int, Flow]] = []
        self._dirty_links: dict[int, None] = {}  # links whose flows must be solved again, in order of first touch
        self._new_flows: list[Flow] = []  # started since the last solution, on links that were in use
        self._min_ended_rate = math.inf  # the lowest rate of a flow that ended since the last solution
        self._table = _VectorizedFlowTable(self._capacities)
        self._now = -math.inf
        self._sequence = 0

    @property
    def flows(self) -> list[Flow]:
        """The flows in flight, in start order. Their rates are up to date after `next_event`."""
        return list(self._active.values())

    def start(
        self, now: float, size: float, usage: Sequence[int] | Mapping[int, float], done: Callable[[float], None]
    ) -> Flow:
        """Start a transfer (flow) of `size` bytes over the given links.

        Args:
            now: seconds on the virtual clock; not before any earlier call, not after `next_event`.
            size: bytes.
            usage: the link ids of a route (each carries `size` bytes; named twice, twice that), or link id -> bytes
                that cross the link per byte of `size`. For exact counters give size 1 and whole bytes per link.
            done: called with the time of completion, after the network has taken the flow out.

        Returns:
            The flow. Without links or bytes it completes at `now`.
        """
        self._advance_clock(now)
        flow = Flow(self._sequence, now, *_nonzero_bytes_per_link(size, usage), done)
        self._sequence += 1
        self._active[flow.sequence] = flow
        if not flow.links:
            self._schedule_completion(flow, now)
            return flow
        uncontended = True
        for link, weight in zip(flow.links, flow.weights, strict=True):
            link_flows = self._flows_by_link[link]
            if link_flows:
                uncontended = False
                self._dirty_links[link] = None
            link_flows[flow.sequence] = flow, weight
        if uncontended:
            self._set_flow_rate(flow, fair_rates([flow], self._capacities)[0])
        else:
            self._new_flows.append(flow)
        return flow

    def set_capacity(self, now: float, link: int, capacity: float) -> None:
        """Set a link's capacity in bytes/s from `now` on. A capacity of 0 stalls its flows."""
        self._advance_clock(now)
        self._capacities[link] = capacity
        self._table.set_capacity(link, capacity)
        if self._flows_by_link[link]:
            self._dirty_links[link] = None
            self._min_ended_rate = 0.0  # any rate may move

    def next_event(self) -> float:
        """Update the flow rates and return the earliest completion time, or infinity if there is none."""
        if self._dirty_links:
            self._recompute_flow_rates()
        return min(self._next_in_heap(), self._table.next_finish_time())

    def _next_in_heap(self) -> float:
        heap = self._heap
        while heap:
            finish, _, flow = heap[0]
            if not flow.ended and flow.table is None and flow.finish_time == finish:
                return finish
            heapq.heappop(heap)
        return math.inf

    def advance(self, now: float) -> list[Flow]:
        """Finish the transfers that complete at time `now`, in start order. `now` must not exceed `next_event`.

        Each `done(now)` is called when all of them are out of the network; it may start new flows at `now`.
        """
        self._advance_clock(now)
        if self._dirty_links:
            self._recompute_flow_rates()
        ended = self._table.end_due_flows(now)
        while self._next_in_heap() <= now:
            flow = heapq.heappop(self._heap)[2]
            flow.ended = True
            ended.append(flow)
        ended.sort(key=lambda flow: flow.sequence)
        for flow in ended:
            self._remove_flow(flow)
        for flow in ended:
            flow.done(now)
        return ended

    def _advance_clock(self, now: float) -> None:
        assert now >= self._now, f"the clock went back from {self._now!r} to {now!r}"
        if now > self._now:
            due = self.next_event()
            assert now <= due, f"a flow was due at {due!r}, before {now!r}"
            self._now = now

    def _remove_flow(self, flow: Flow) -> None:
        del self._active[flow.sequence]
        if flow.links:
            self._min_ended_rate = min(self._min_ended_rate, flow.rate)
        self._table.remove(flow)
        for link, load in zip(flow.links, flow.loads, strict=True):
            link_flows = self._flows_by_link[link]
            del link_flows[flow.sequence]
            self.link_bytes[link] += load
            if link_flows:
                self._dirty_links[link] = None

    def _recompute_flow_rates(self) -> None:
        """Recompute the bandwidth shares of all transfers affected by links whose traffic or capacity changed."""
        groups = self._group_affected_flows()
        if groups is None:
            # Solve all flows: finding a large component costs more than the vectorized solve.
            self._table.update_active_flows(self._active)
            self._table.recompute_rates(self._unaffected_rate_threshold(), self._now)
            changes = []
        else:
            changes = [
                pair for group in groups for pair in zip(group, fair_rates(group, self._capacities), strict=True)
            ]
        self._dirty_links.clear()
        self._new_flows.clear()
        self._min_ended_rate = math.inf
        for flow, rate in changes:
            self._set_flow_rate(flow, rate)

    def _group_affected_flows(self) -> list[list[Flow]] | None:
        """Group the transfers whose bandwidth may have changed into sets that are connected by shared links.

        Return None if a set is too large to solve in pure Python.
        """
        seen: set[int] = set()
        groups = []
        for link in self._dirty_links:
            if link not in seen and self._flows_by_link[link]:
                group = self._connected_flows(link, seen)
                if group is None:
                    return None
                groups.append(group)
        return groups

    def _unaffected_rate_threshold(self) -> float:
        """Return the rate in bytes/s below which transfers are unaffected by those that just started or ended.

        Progressive filling proceeds identically before and after the change up to the rate of the slowest flow that
        started or ended, because none of that flow's links is saturated until then. A new flow freezes when its first
        link saturates, given the old rates of the other flows.
        """
        links = dict.fromkeys(link for flow in self._new_flows for link in flow.links)
        if len(links) > _MAX_LINKS_FOR_PARTIAL_SOLVE:
            return 0.0
        return min(self._min_ended_rate, min(map(self._new_flow_fair_share, links), default=math.inf))

    def _new_flow_fair_share(self, link: int) -> float:
        """Return the bytes/s that a new transfer can get on `link` if no existing transfer exceeds its current rate."""
        if len(self._flows_by_link[link]) > _MAX_FLOW_LINK_PAIRS_WITHOUT_NUMPY:
            return self._table.new_flow_fair_share(link)
        link_flows = sorted((flow.rate or math.inf, weight) for flow, weight in self._flows_by_link[link].values())
        demand = sum(weight for _, weight in link_flows)
        capacity_left = self._capacities[link]
        for rate, weight in link_flows:
            if rate * demand >= capacity_left:
                return capacity_left / demand
            capacity_left -= rate * weight
            demand -= weight
        return 0.0  # only rounding leads here

    def _connected_flows(self, start: int, seen: set[int]) -> list[Flow] | None:
        """Return the transfers connected to link `start` through shared links, or None if too many for pure Python."""
        group: dict[int, Flow] = {}
        pairs = 0
        frontier = [start]
        seen.add(start)
        for link in frontier:
            for sequence, (flow, _) in self._flows_by_link[link].items():
                if sequence in group:
                    continue
                group[sequence] = flow
                pairs += len(flow.links)
                if pairs > _MAX_FLOW_LINK_PAIRS_WITHOUT_NUMPY:
                    return None
                new_links = [other for other in flow.links if other not in seen]
                seen.update(new_links)
                frontier += new_links
        return list(group.values())

    def _set_flow_rate(self, flow: Flow, rate: float) -> None:
        old_rate = flow.rate
        if abs(rate - old_rate) <= _RATE_RTOL * old_rate:
            return
        now = self._now
        if flow.table is not None:
            flow.table.set_rates(np.array([flow.slot]), np.array([rate]), now)
            return
        due = flow.finish_time <= now
        if now > flow.updated_at and not due:
            flow.remaining = max(0.0, flow.remaining - old_rate * (now - flow.updated_at))
            flow.updated_at = now
        flow.own_rate = rate
        # A flow that is due is complete: recomputing its end from what is left would let rounding delay it.
        if not due:
            self._schedule_completion(flow, now + flow.remaining / rate if rate else math.inf)

    def _schedule_completion(self, flow: Flow, finish: float) -> None:
        flow.finish_time = finish
        heapq.heappush(self._heap, (finish, flow.sequence, flow))
        if len(self._heap) > 64 + 4 * len(self._active):
            flows = [other for other in self._active.values() if other.table is None]
            self._heap = [(other.finish_time, other.sequence, other) for other in flows if other.finish_time < math.inf]
            heapq.heapify(self._heap)


class _VectorizedFlowTable:
    """Stores the active network transfers (flows) in NumPy arrays, to compute their bandwidth shares together.

    Flow i, in start order, has `counts[i]` consecutive (link, weight) pairs. When a thousand flows share a server's
    link, each start or end changes all their rates, so their progress is updated here too, as `Flow` defines it.
    """

    def __init__(self, capacities: Sequence[float]) -> None:
        self._capacities = np.array(capacities, dtype=np.float64)
        self._flows: list[Flow] = []
        self._links = np.empty(0, dtype=np.intp)
        self._weights = np.empty(0, dtype=np.float64)
        self._counts = np.empty(0, dtype=np.intp)
        self._alive = np.empty(0, dtype=np.bool_)
        self._num_dead = 0
        self._newest = -1
        self.rates = np.empty(0, dtype=np.float64)
        self._remaining = np.empty(0, dtype=np.float64)
        self._updated_at = np.empty(0, dtype=np.float64)
        self._finish_times = np.empty(0, dtype=np.float64)
        self._next_finish_time: float | None = math.inf  # None if it is out of date

    def next_finish_time(self) -> float:
        if self._next_finish_time is None:
            self._next_finish_time = float(self._finish_times.min(initial=math.inf))
        return self._next_finish_time

    def end_due_flows(self, now: float) -> list[Flow]:
        """Mark the flows that complete by `now` as ended, and return them."""
        if self.next_finish_time() > now:
            return []
        rows = np.flatnonzero(self._finish_times <= now)
        self._finish_times[rows] = math.inf
        self._next_finish_time = None
        flows = [self._flows[row] for row in rows.tolist()]
        for flow in flows:
            flow.ended = True
        return flows

    def set_rates(self, rows: NDArray[np.intp], rates: NDArray[np.float64], now: float) -> None:
        """Change the rates of some flows, with the arithmetic of `FluidNetwork._set_flow_rate`."""
        in_progress = self._finish_times[rows] > now
        moving = rows[in_progress]
        sent = self.rates[moving] * (now - self._updated_at[moving])
        remaining = self._remaining[moving] = np.maximum(0.0, self._remaining[moving] - sent)
        self._updated_at[moving] = now
        self.rates[rows] = rates
        new_rates = rates[in_progress]
        seconds = np.divide(remaining, new_rates, where=new_rates != 0, out=np.full(len(moving), math.inf))
        self._finish_times[moving] = now + seconds
        self._next_finish_time = None

    def new_flow_fair_share(self, link: int) -> float:
        """See `FluidNetwork._new_flow_fair_share`."""
        pairs = (self._links == link) & np.repeat(self._alive, self._counts)
        rates = np.repeat(np.where(self.rates == 0, math.inf, self.rates), self._counts)[pairs]
        weights = self._weights[pairs]
        order = np.lexsort((weights, rates))
        rates = rates[order]
        weights = weights[order]
        demands = np.subtract.accumulate(np.append(np.cumsum(weights)[-1], weights[:-1]))
        capacities_left = np.subtract.accumulate(np.append(self._capacities[link], (rates * weights)[:-1]))
        with np.errstate(invalid="ignore"):  # rounding may leave a demand of 0 for an infinite rate
            saturating = np.flatnonzero(rates * demands >= capacities_left)
        if not len(saturating):
            return 0.0
        return float(capacities_left[saturating[0]] / demands[saturating[0]])

    def set_capacity(self, link: int, capacity: float) -> None:
        self._capacities[link] = capacity

    def remove(self, flow: Flow) -> None:
        """Mark a finished network transfer for removal from the arrays, if they contain it."""
        if flow.slot >= 0:
            self._alive[flow.slot] = False
            self._num_dead += 1
            flow.own_rate = flow.rate
            flow.table = None

    def update_active_flows(self, active: dict[int, Flow]) -> None:
        """Add newly started transfers to the arrays, and drop finished ones once they exceed a quarter of all."""
        if 4 * self._num_dead > len(self._flows):
            self._drop_finished_flows()
        new_flows = []
        for sequence in reversed(active):
            if sequence <= self._newest:
                break
            if active[sequence].links:
                new_flows.append(active[sequence])
        if new_flows:
            self._append_flows(new_flows[::-1])

    def recompute_rates(self, unaffected_threshold: float, now: float) -> None:
        """Recompute the bandwidth shares from `now` on.

        Rates below `unaffected_threshold` are known to be unaffected and are not recomputed.
        """
        stable = self._alive & (self.rates > 0) & (self.rates < unaffected_threshold * (1 - _PARTIAL_SOLVE_RTOL))
        rows = np.flatnonzero(self._alive & ~stable)
        capacities = self._capacities
        if len(rows) < np.count_nonzero(self._alive):
            pairs = np.repeat(stable, self._counts)
            spent = self._weights[pairs] * np.repeat(self.rates[stable], self._counts[stable])
            capacities = capacities - np.bincount(self._links[pairs], spent, minlength=len(capacities))
        pairs = np.repeat(self._alive & ~stable, self._counts)
        rates = fair_rates_vectorized(self._links[pairs], self._weights[pairs], self._counts[rows], capacities)
        old = self.rates[rows]
        changed = np.flatnonzero(np.abs(rates - old) > _RATE_RTOL * old)
        self.set_rates(rows[changed], rates[changed], now)

    def _append_flows(self, new_flows: list[Flow]) -> None:
        for slot, flow in enumerate(new_flows, start=len(self._flows)):
            flow.slot = slot
            flow.table = self
        self._flows += new_flows
        self._newest = new_flows[-1].sequence
        links = np.fromiter((link for flow in new_flows for link in flow.links), dtype=np.intp)
        weights = np.fromiter((weight for flow in new_flows for weight in flow.weights), dtype=np.float64)
        self._links = np.concatenate((self._links, links))
        self._weights = np.concatenate((self._weights, weights))
        self._counts = np.concatenate((self._counts, [len(flow.links) for flow in new_flows]))
        self._alive = np.concatenate((self._alive, np.ones(len(new_flows), dtype=np.bool_)))
        self.rates = np.concatenate((self.rates, [flow.own_rate for flow in new_flows]))
        self._remaining = np.concatenate((self._remaining, [flow.remaining for flow in new_flows]))
        self._updated_at = np.concatenate((self._updated_at, [flow.updated_at for flow in new_flows]))
        self._finish_times = np.concatenate((self._finish_times, [flow.finish_time for flow in new_flows]))
        self._next_finish_time = None

    def _drop_finished_flows(self) -> None:
        pairs = np.repeat(self._alive, self._counts)
        self._links, self._weights = self._links[pairs], self._weights[pairs]
        self._counts, self.rates = self._counts[self._alive], self.rates[self._alive]
        self._remaining = self._remaining[self._alive]
        self._updated_at = self._updated_at[self._alive]
        self._finish_times = self._finish_times[self._alive]
        self._flows = [flow for flow in self._flows if not flow.ended]
        for slot, flow in enumerate(self._flows):
            flow.slot = slot
        self._alive = np.ones(len(self._flows), dtype=np.bool_)
        self._num_dead = 0


def _nonzero_bytes_per_link(size: float, usage: Sequence[int] | Mapping[int, float]) -> tuple[list[int], list[float]]:
    """Return the links with a nonzero load and the bytes on each."""
    assert 0 <= size < math.inf, f"a flow of {size!r} bytes"
    if not size:
        return [], []
    if not isinstance(usage, Mapping):
        links = list(usage)
        if len(set(links)) == len(links):
            return links, [float(size)] * len(links)
        usage = {link: links.count(link) for link in dict.fromkeys(links)}
    assert all(0 <= weight < math.inf for weight in usage.values()), "a link used by a negative or infinite weight"
    loads = {link: float(size * weight) for link, weight in usage.items() if weight}
    return list(loads), list(loads.values())
