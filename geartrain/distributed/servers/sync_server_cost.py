"""What a step with parameter servers takes, part by part.

arrived_p = when the pushes of all workers are there; a link carries one part after another
served_p  = max(arrived_p, served of the server's part before) + summing and updating
step      = when the last part's new values are there, sent as they are served

With several racks a part has two more ways: sums go from the servers of the other racks to the part's owner, and new
values come back. Then a step takes as long as its busiest link, at least.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import Flow
from geartrain.distributed.exchange.sharded_optimizer import assign_tensors, shard_sizes
from geartrain.distributed.servers.partition import Cut, Parts
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.memory import Gradients
from geartrain.perf.step_cost import Cost, Traffic
from geartrain.perf.workload.spec import Workload

_MOST = 256
"""Parts whose way is followed one by one; where there are more, times are those of as many larger ones (chosen)."""

_Way = Mapping[tuple[int, int], Sequence[Flow]]
"""The messages of each part in each rack."""


def cost(cut: Cut, workload: Workload, place: Placement, batch: int, model: ComputeModel, *, colocated: bool) -> Cost:
    """The closed form of a step; the servers' ranks follow those of the workers."""
    parts = cut([parameter.numel for parameter in workload.parameters], workload.element_size)
    compute = cost_terms.slowest(workload, place, batch, model)
    workers, element, servers = place.num_workers, workload.element_size, range(parts.num_servers)
    sizes = [_numel(parts, parts.owned(server)) * element for server in servers]
    memory = [_server_memory(parts, server, workload, workers) for server in servers]
    end, serving, busy = _exchanged(parts, workload, place, compute, model)
    exposed = end - compute.gradient - serving
    notes = [f"largest shard {max(sizes)} of {sum(sizes)} bytes; the servers' updates are wait"]
    if parts.overlap:
        notes.append("overlapped pushes: an estimate, in which a link carries one part after another")
    if parts.num_racks > 1:
        notes.append("several racks: an estimate, in which sums and new values do not hold each other up")
    return Cost(
        compute=compute.gradient,
        exposed_communication=exposed,
        wait=serving,
        hidden_communication=max(0.0, busy - exposed),
        sent=(
            *[Traffic(nbytes=sum(sizes), messages=sum(map(bool, parts.sizes)))] * workers,
            *(_sent_by(server, parts, workers, element) for server in servers),
        ),
        memory=_memory(parts, workload, compute.samples, max(map(_total, memory)) if colocated else 0),
        services=tuple(memory),
        notes=tuple(notes),
    )


def _total(memory: Mapping[str, int]) -> int:
    return sum(memory.values())


def _numel(parts: Parts, some: Sequence[int]) -> int:
    return sum(parts.sizes[part] for part in some)


def _sent_by(server: int, parts: Parts, num_workers: int, element: int) -> Traffic:
    """New values to the workers of its rack and to the other racks; sums of others' parts to their owners."""
    here = len(parts.workers(parts.rack_of(server), num_workers))
    owned, relayed = parts.owned(server), parts.relayed(server)
    copies, passed = here + parts.num_racks - 1, here + 1
    return Traffic(
        nbytes=(copies * _numel(parts, owned) + passed * _numel(parts, relayed)) * element,
        messages=copies * len(owned) + passed * len(relayed),
    )


def _exchanged(
    parts: Parts, workload: Workload, place: Placement, compute: cost_terms.Compute, model: ComputeModel
) -> tuple[float, float, float]:
    """Three times in seconds.

    Returns:
        From the start of forward until the workers have all new values; of the server's work on the part that is served
        last; of all messages when nothing else happens.
    """
    workers, element, racks = place.num_workers, workload.element_size, range(parts.num_racks)
    numels = [parameter.numel for parameter in workload.parameters]
    if len(parts.sizes) > max(_MOST, parts.num_servers):
        of_each = max(1, _MOST // parts.num_servers)
        parts = replace(parts, sizes=tuple(shard_sizes(numels, of_each * parts.num_servers, "even")))
    ready = [compute.gradient] * len(parts.sizes)
    if parts.overlap:
        ready = cost_terms.ready_times(compute, workload, parts.reaching(numels))
    # Ranks: the owner of each part, and the server to which a rack pushes it.
    owners = {part: workers + parts.owner(part) for part in parts.order}
    entries = {(part, rack): workers + parts.entry(part, rack) for part in parts.order for rack in racks}
    relays = {key: relay for key, relay in entries.items() if relay != owners[key[0]]}
    members = [parts.workers(rack, workers) for rack in racks]
    nbytes = [size * element for size in parts.sizes]

    pushes = {key: [(worker, entry, nbytes[key[0]]) for worker in members[key[1]]] for key, entry in entries.items()}
    sums = {key: [(relay, owners[key[0]], nbytes[key[0]])] for key, relay in relays.items()}
    values, pulls = _back(sums), _back(pushes)

    there = _arrivals(place, {key: ready[key[0]] for key in pushes}, pushes)
    free, moments = defaultdict[int, float](float), {}
    for key, relay in relays.items():
        adds = len(members[key[1]]) - 1
        adding = adds * cost_terms.reduce_time(place, relay, parts.sizes[key[0]], workload, model)
        moments[key] = free[relay] = max(free[relay], there[key]) + adding
    there |= _arrivals(place, moments, sums)

    free.clear()
    served, serving = {}, {}
    for part, owner in owners.items():
        serving[part] = _serving(parts, part, workload, place, model)
        served[part] = free[owner] = max(free[owner], *(there[part, rack] for rack in racks)) + serving[part]
    moments = {key: served[key[0]] for key in entries}
    moments |= _arrivals(place, {key: served[key[0]] for key in values}, values)

    end = max(_arrivals(place, moments, pulls).values())
    ways = [[flow for flows in way.values() for flow in flows] for way in (pushes, sums, values, pulls)]
    if sums:
        end = max(end, min(ready) + cost_terms.transfer_time(place, [flow for way in ways for flow in way]))
    if parts.overlap:  # the new values move into the model when backward no longer needs the old ones
        end = max(end, compute.gradient) + cost_terms.passes_time(place, 2, 1, workload, model)
    last = max(served, key=lambda part: (served[part], part))
    return end, serving[last], sum(cost_terms.transfer_time(place, way) for way in ways)


def _back(way: _Way) -> _Way:
    """The same messages in the other direction."""
    return {key: [(target, source, nbytes) for source, target, nbytes in flows] for key, flows in way.items()}


def _arrivals(place: Placement, leaving: Mapping[tuple[int, int], float], way: _Way) -> dict[tuple[int, int], float]:
    """When messages that leave at these moments have arrived; a link carries first what leaves first."""
    keys = sorted(leaving, key=lambda key: leaving[key])
    return dict(zip(keys, cost_terms.arrivals(place, [(leaving[key], way[key]) for key in keys]), strict=True))


def _serving(parts: Parts, part: int, workload: Workload, place: Placement, model: ComputeModel) -> float:
    """Seconds in which a server sums a part of its workers and of the other racks, and updates it."""
    server, numel = parts.owner(part), parts.sizes[part]
    rank, tensors = place.num_workers + server, 1
    if parts.split == "tensors":
        tensors = len(assign_tensors(len(workload.parameters), parts.num_servers)[server])
    adds = len(parts.workers(parts.rack_of(server), place.num_workers)) + parts.num_racks - 2
    adding = adds * cost_terms.reduce_time(place, rank, numel, workload, model)
    return adding + cost_terms.update_time(place, rank, numel, tensors, workload, model)


def _memory(parts: Parts, workload: Workload, samples: int, server: int) -> dict[str, int]:
    """Of a worker, with a server of so many bytes on its device."""
    gradients: Gradients = "kept" if parts.overlap else "moved"
    memory = cost_terms.worker_memory(workload, samples, optimizer=0.0, gradients=gradients)
    if parts.overlap:
        memory["arriving"] = workload.gradient_bytes
    if server:
        memory["server"] = server
    return memory


def _server_memory(parts: Parts, server: int, workload: Workload, num_workers: int) -> dict[str, int]:
    """The values of all parts that pass through it, with the gradients of its workers, and sums of other racks."""
    element, here = workload.element_size, len(parts.workers(parts.rack_of(server), num_workers))
    owned, relayed = (_numel(parts, some) * element for some in (parts.owned(server), parts.relayed(server)))
    gradients = here * (owned + relayed) + (parts.num_racks - 1) * owned
    state = round(owned * workload.optimizer_state)
    return cost_terms.server_memory(workload, owned + relayed, gradients=gradients, state=state)
