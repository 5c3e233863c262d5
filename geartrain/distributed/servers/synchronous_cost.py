"""Analytical cost model of a step with synchronous parameter servers.

    arrived_p = time at which all pushes of chunk p have arrived; links carry chunks sequentially
    served_p  = max(arrived_p, served time of the server's previous chunk) + sum and update time
    step      = time at which the last new values arrive, each sent as soon as it is served

Several racks add two phases: rack sums go to the owner, and new values come back. The step then lasts at least as long
as its busiest link is occupied.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import TransferSpec
from geartrain.distributed.gradient_exchange.sharded_optimizer import shard_sizes
from geartrain.distributed.servers.partition import PartitionFn, ServerPartition
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.models import ComputeModel
from geartrain.perf.memory import GradientStorage
from geartrain.perf.step_cost import Cost, Traffic
from geartrain.perf.workload.spec import Workload

_MAX_MODELED_CHUNKS = 256
"""Most parameter chunks that the cost model times one by one. More are approximated by this many larger ones."""

_ChunkFlows = Mapping[tuple[int, int], Sequence[TransferSpec]]
"""Network transfers, keyed by `(parameter chunk, rack)`."""


def sync_server_step_cost(
    partition_fn: PartitionFn,
    workload: Workload,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel,
    *,
    colocated: bool,
) -> Cost:
    """Estimate the step cost with synchronous servers, whose ranks follow the workers'."""
    partition = partition_fn([parameter.numel for parameter in workload.parameters], workload.element_size)
    compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
    workers = placement.num_workers
    element_size = workload.element_size
    servers = range(partition.num_servers)
    sizes = [_chunks_numel(partition, partition.owned_chunks(server)) * element_size for server in servers]
    memory = [_server_memory(partition, server, workload, workers) for server in servers]
    end, server_time, comm_time = _push_update_pull_times(partition, workload, placement, compute, compute_model)
    exposed = end - compute.forward_backward - server_time
    notes = [f"largest shard {max(sizes)} of {sum(sizes)} bytes; server updates count as wait time"]
    if partition.overlap:
        notes.append("overlapped pushes: approximate, assuming that a link sends one chunk at a time")
    if partition.num_racks > 1:
        notes.append(
            "several racks: approximate, assuming that gradient sums and updated parameters do not delay each other"
        )
    return Cost(
        compute=compute.forward_backward,
        exposed_communication=exposed,
        wait=server_time,
        hidden_communication=max(0.0, comm_time - exposed),
        sent=(
            *[Traffic(nbytes=sum(sizes), messages=sum(map(bool, partition.sizes)))] * workers,
            *(_server_traffic(server, partition, workers, element_size) for server in servers),
        ),
        memory=_worker_memory(
            partition, workload, compute.max_local_batch_size, max(map(_total_memory_bytes, memory)) if colocated else 0
        ),
        services=tuple(memory),
        notes=tuple(notes),
    )


def _total_memory_bytes(memory: Mapping[str, int]) -> int:
    return sum(memory.values())


def _chunks_numel(partition: ServerPartition, chunks: Sequence[int]) -> int:
    return sum(partition.sizes[chunk] for chunk in chunks)


def _server_traffic(server: int, partition: ServerPartition, num_workers: int, element_size: int) -> Traffic:
    """Return the bytes and messages that a parameter server sends per step: new parameters and relayed gradients."""
    rack_size = len(partition.workers(partition.rack_of(server), num_workers))
    owned = partition.owned_chunks(server)
    relayed = partition.chunks_relayed_between_racks(server)
    owned_fanout = rack_size + partition.num_racks - 1
    relayed_fanout = rack_size + 1
    return Traffic(
        nbytes=(owned_fanout * _chunks_numel(partition, owned) + relayed_fanout * _chunks_numel(partition, relayed))
        * element_size,
        messages=owned_fanout * len(owned) + relayed_fanout * len(relayed),
    )


def _push_update_pull_times(
    partition: ServerPartition,
    workload: Workload,
    placement: Placement,
    compute: cost_terms.StepComputeTimes,
    compute_model: ComputeModel,
) -> tuple[float, float, float]:
    """Estimate the time to send gradients to the parameter servers, update the weights and send them back.

    Returns:
        Seconds from the start of forward until the workers have all new values, seconds of server work on the last
        chunk, and seconds of all transfers in isolation.
    """
    workers = placement.num_workers
    element_size = workload.element_size
    racks = range(partition.num_racks)
    numels = [parameter.numel for parameter in workload.parameters]
    if len(partition.sizes) > max(_MAX_MODELED_CHUNKS, partition.num_servers):
        chunks_per_server = max(1, _MAX_MODELED_CHUNKS // partition.num_servers)
        partition = replace(
            partition, sizes=tuple(shard_sizes(numels, chunks_per_server * partition.num_servers, "even"))
        )
    ready = [compute.forward_backward] * len(partition.sizes)
    if partition.overlap:
        ready = cost_terms.grad_ready_times(compute, workload, partition.tensor_indices_per_shard(numels))
    # Ranks: the owner of each part, and the server to which a rack pushes it.
    owners = {chunk: workers + partition.chunk_owner(chunk) for chunk in partition.chunk_push_order}
    entries = {
        (chunk, rack): workers + partition.rack_server(chunk, rack)
        for chunk in partition.chunk_push_order
        for rack in racks
    }
    relays = {key: relay for key, relay in entries.items() if relay != owners[key[0]]}
    members = [partition.workers(rack, workers) for rack in racks]
    nbytes = [size * element_size for size in partition.sizes]

    pushes = {key: [(worker, entry, nbytes[key[0]]) for worker in members[key[1]]] for key, entry in entries.items()}
    sums = {key: [(relay, owners[key[0]], nbytes[key[0]])] for key, relay in relays.items()}
    values = _reverse_flows(sums)
    pulls = _reverse_flows(pushes)

    arrival_times = _arrival_times(placement, {key: ready[key[0]] for key in pushes}, pushes)
    free_at = defaultdict[int, float](float)
    send_times = {}
    for key, relay in relays.items():
        adds = len(members[key[1]]) - 1
        add_time = adds * cost_terms.reduce_time(placement, relay, partition.sizes[key[0]], workload, compute_model)
        send_times[key] = free_at[relay] = max(free_at[relay], arrival_times[key]) + add_time
    arrival_times |= _arrival_times(placement, send_times, sums)

    free_at.clear()
    served = {}
    server_time = {}
    tensors = partition.tensor_indices_per_shard([parameter.numel for parameter in workload.parameters])
    for chunk, owner in owners.items():
        server_time[chunk] = _chunk_update_time(
            partition, chunk, len(tensors[chunk]), workload, placement, compute_model
        )
        served[chunk] = free_at[owner] = (
            max(free_at[owner], *(arrival_times[chunk, rack] for rack in racks)) + server_time[chunk]
        )
    send_times = {key: served[key[0]] for key in entries}
    send_times |= _arrival_times(placement, {key: served[key[0]] for key in values}, values)

    end = max(_arrival_times(placement, send_times, pulls).values())
    phases = [[flow for flows in phase.values() for flow in flows] for phase in (pushes, sums, values, pulls)]
    if sums:
        end = max(end, min(ready) + cost_terms.transfer_time(placement, [flow for phase in phases for flow in phase]))
    if partition.overlap:  # the new values move into the model when backward no longer needs the old ones
        end = max(end, compute.forward_backward) + cost_terms.memory_bound_op_time(
            placement, 2, 1, workload, compute_model
        )
    last = max(served, key=lambda chunk: (served[chunk], chunk))
    return end, server_time[last], sum(cost_terms.transfer_time(placement, phase) for phase in phases)


def _reverse_flows(phase: _ChunkFlows) -> _ChunkFlows:
    """Return the network transfers with source and target swapped."""
    return {key: [(target, source, nbytes) for source, target, nbytes in flows] for key, flows in phase.items()}


def _arrival_times(
    placement: Placement, send_times: Mapping[tuple[int, int], float], phase: _ChunkFlows
) -> dict[tuple[int, int], float]:
    """Return the arrival times of flows sent at `send_times` over first-in, first-out links."""
    keys = sorted(send_times, key=lambda key: send_times[key])
    return dict(
        zip(keys, cost_terms.arrival_times(placement, [(send_times[key], phase[key]) for key in keys]), strict=True)
    )


def _chunk_update_time(
    partition: ServerPartition,
    chunk: int,
    tensors: int,
    workload: Workload,
    placement: Placement,
    compute_model: ComputeModel,
) -> float:
    """Return the seconds a parameter server takes to sum one chunk's gradients and run the optimizer on it."""
    server = partition.chunk_owner(chunk)
    numel = partition.sizes[chunk]
    rank = placement.num_workers + server
    adds = len(partition.workers(partition.rack_of(server), placement.num_workers)) + partition.num_racks - 2
    add_time = adds * cost_terms.reduce_time(placement, rank, numel, workload, compute_model)
    return add_time + cost_terms.update_time(placement, rank, numel, tensors, workload, compute_model)


def _worker_memory(partition: ServerPartition, workload: Workload, samples: int, server: int) -> dict[str, int]:
    """Return a worker's memory in bytes by category, including `server` bytes for a parameter server on its device."""
    gradients: GradientStorage = "kept" if partition.overlap else "moved"
    memory = cost_terms.worker_memory(workload, samples, optimizer=0.0, gradients=gradients)
    if partition.overlap:
        memory["arriving"] = workload.gradient_bytes
    if server:
        memory["server"] = server
    return memory


def _server_memory(partition: ServerPartition, server: int, workload: Workload, num_workers: int) -> dict[str, int]:
    """Return a parameter server's memory in bytes by category, including buffers for chunks it relays between racks."""
    element_size = workload.element_size
    rack_size = len(partition.workers(partition.rack_of(server), num_workers))
    owned, relayed = (
        _chunks_numel(partition, chunks) * element_size
        for chunks in (partition.owned_chunks(server), partition.chunks_relayed_between_racks(server))
    )
    gradients = rack_size * (owned + relayed) + (partition.num_racks - 1) * owned
    state = round(owned * workload.optimizer_state)
    return cost_terms.server_memory(workload, owned + relayed, gradients=gradients, state=state)
