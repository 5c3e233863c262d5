"""Choose the nodes of a user's cluster to train on. Its workers are an upper limit.

The search fills the nodes in the order of the cluster file. Its plan must then beat each kind of machine alone,
wherever that is in the file. A machine is planned only if its compute time leaves open that it wins.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace

from geartrain.auto.layout_search.space import divisors
from geartrain.common.errors import ConfigurationError
from geartrain.common.number_format import format_number
from geartrain.planning.plan_job import PlanJob
from geartrain.planning.types import NodeSelection, Plan, PlanRequest
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.overrides import Overrides
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster, Host, Matrix
from geartrain.simulator.compute.models import step_times
from geartrain.strategies.data_parallel.ddp import DDP

_MIN_COMPUTE_FRACTION = 0.8
"""Fused kernels are assumed to leave at least this fraction of the time of a plain step."""


def plan_on_cluster(given: PlanJob, request: PlanRequest, find_plan: Callable[[PlanRequest], Plan]) -> Plan:
    """Return the fastest plan for at most `request.ranks` workers. `find_plan` searches one set of nodes.

    Raises:
        ConfigurationError: The error for all workers, if there is no plan for fewer either.
    """
    Placement(request.cluster, request.ranks)  # raises if the cluster has too few devices
    request = replace(request, selection=NodeSelection(cluster=request.cluster, max_workers=request.ranks))
    alternatives = list(_single_machine_requests(given, request))
    try:
        found = find_plan(request)
    except ConfigurationError as error:
        alternatives += [_with_fewer_workers(given, request, count) for count in _fallback_worker_counts(request)]
        best = _fastest_plan(alternatives, math.inf, find_plan)
        if best is None:
            raise
        note = f"workers: there is no plan for all {request.ranks}: {' '.join(str(error).split())}"
        return replace(best, notes=(note, *best.notes))

    searched = replace(request, ranks=found.best.ranks)
    alternatives = [other for other in alternatives if other not in (request, searched)]
    best = _fastest_plan(alternatives, found.best.ranking_score, find_plan)
    if best is None:
        return found
    note = (
        f"workers: one machine is fastest; the cluster's first {found.best.ranks} worker(s) reach "
        f"{format_number(1 / found.best.time_per_sample)} samples per second "
        f"instead of {format_number(1 / best.best.time_per_sample)}"
    )
    inexact = [other for other in found.faster_inexact_candidates if other.time_per_sample < best.best.time_per_sample]
    return replace(
        best, notes=(note, *best.notes), faster_inexact_candidates=tuple(inexact) or best.faster_inexact_candidates
    )


def _fastest_plan(
    requests: list[PlanRequest], score_to_beat: float, find_plan: Callable[[PlanRequest], Plan]
) -> Plan | None:
    """Return the best plan of any request, or None if none has a `ranking_score` below `score_to_beat`."""
    bounded = []
    for request in requests:
        with suppress(ConfigurationError):  # its device cannot run the workload
            bounded.append((_min_time_per_sample(request), request))

    best = None
    for bound, request in sorted(bounded, key=lambda item: item[0]):
        if bound >= score_to_beat:
            break
        try:
            # Simulation is the slowest part of a search, so a request must first win without it.
            found = find_plan(replace(request, num_simulated=0))
            if found.best.ranking_score < score_to_beat and not request.layouts_only:
                found = find_plan(request)
        except ConfigurationError:
            continue
        if found.best.ranking_score < score_to_beat:
            best = found
            score_to_beat = found.best.ranking_score
    return best


def _min_time_per_sample(request: PlanRequest) -> float:
    """Return the seconds per sample with perfect scaling, and without micro-batches or recomputation."""
    batch = request.batch or request.ranks * request.local_batch_sizes[-1]
    spec = request.run_spec(DDP(), request.ranks, batch)
    placement = Placement(request.cluster, request.ranks)
    seconds = math.inf
    for rank in placement.representative_ranks:
        step = step_times(spec.workload_in_compute_dtype, placement.device(rank), batch, spec.framework_compute_model)
        seconds = min(seconds, step.total / placement.speed(rank))
    return _MIN_COMPUTE_FRACTION * spec.framework_profile.time_scale * seconds / (batch * request.ranks)


def _with_fewer_workers(given: PlanJob, request: PlanRequest, workers: int) -> PlanRequest:
    if request.batch:
        return replace(request, ranks=workers)
    return replace(request, ranks=workers, local_batch_sizes=given.local_batch_sizes(workers))


def _counts_that_split_batch(request: PlanRequest, limit: int) -> list[int]:
    """Return the worker counts up to `limit` that get equally many micro-batches, in increasing order."""
    if request.batch is None:
        return list(range(1, limit + 1))
    num_microbatches = max(1, request.batch // (request.layout_space.microbatch_size or 1))
    return list(divisors(num_microbatches, limit))


def _fallback_worker_counts(request: PlanRequest) -> list[int]:
    """Return counts on several nodes that split the batch, or that end before a node group with too little memory."""
    node_size = request.cluster.nodes[0].devices_per_node
    counts = set()
    devices = 0
    for group, nodes in request.cluster.node_group_ranges():
        devices += group.devices_per_node * len(nodes)
        usable = _counts_that_split_batch(request, min(devices, request.ranks))
        counts.add(max((count for count in usable if count % node_size == 0), default=1))
    return sorted(count for count in counts if node_size < count < request.ranks)


def _single_machine_requests(given: PlanJob, request: PlanRequest) -> Iterator[PlanRequest]:
    """Yield a request for each kind of machine, with all its devices and with one. All keep the global batch size."""
    cluster = request.cluster
    for node in _fastest_node_of_each_kind(cluster):
        group, _ = cluster.node(node)
        devices = min(group.devices_per_node, request.ranks)
        on_node = request
        if node > 0:
            try:  # the workload's defaults, such as its precision, depend on the device
                on_node = given.build_request(_isolate_node(cluster, node), devices, uniform_only=False)
            except ConfigurationError:
                continue
            selection = NodeSelection(cluster=cluster, max_workers=request.ranks, first_node=node)
            on_node = replace(on_node, batch=request.batch, selection=selection)
        for count in sorted({1, _counts_that_split_batch(request, devices)[-1], devices}):
            yield _with_fewer_workers(given, on_node, count)


def _fastest_node_of_each_kind(cluster: Cluster) -> list[int]:
    """Return one node index for each kind of hardware: the first of those that overrides slow down least."""
    # A node can differ from the one before it only where a group or an override starts or ends.
    boundaries = {nodes.start for _, nodes in cluster.node_group_ranges()}
    for override in cluster.overrides.nodes:
        nodes = cluster.find(override.node)
        boundaries |= {nodes.start, nodes.stop}
    boundaries.discard(cluster.find("all").stop)

    by_kind: dict[tuple[Device, int, Host | None], list[int]] = {}
    for node in sorted(boundaries):
        group, _ = cluster.node(node)
        by_kind.setdefault((group.device, group.devices_per_node, group.host), []).append(node)
    return [max(alike, key=lambda node: _relative_speed(cluster, node)) for alike in by_kind.values()]


def _relative_speed(cluster: Cluster, node: int) -> float:
    """Return the sum of the mean speed multipliers of a node's devices."""
    group, _ = cluster.node(node)
    placement = Placement(_isolate_node(cluster, node), group.devices_per_node)
    total = 0.0
    for rank in range(placement.num_workers):
        speed = placement.speed(rank)
        if straggler := placement.device_speed(rank).straggler:
            speed /= 1 + straggler.probability * (straggler.factor - 1)
        total += speed
    return total


def _isolate_node(cluster: Cluster, node: int) -> Cluster:
    """Return a cluster with only one of the nodes.

    `select_workers` is not enough: kernel timings, parallel degrees and launch scripts follow a cluster's first node.
    """
    group, _ = cluster.node(node)
    topology = cluster.topology
    if isinstance(topology, Matrix):
        topology = topology.model_copy(update={"bandwidth": ((None,),), "latency": ((None,),)})
    overrides = []
    for override in cluster.overrides.nodes:
        if node in cluster.find(override.node):
            overrides.append(override.model_copy(update={"node": 0}))
    changes: dict[str, object] = {
        "nodes": (group.model_copy(update={"count": 1}),),
        "topology": topology,
        "overrides": Overrides(nodes=tuple(overrides)),
        "batch_split": "equal",
        "events": (),
    }
    return cluster.model_copy(update=changes)
