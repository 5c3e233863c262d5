"""The cost model of `peer_to_peer`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from geartrain.comm.gradients.shards import shard_sizes, tensor_indices_per_shard
from geartrain.common.errors import StrategyError
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Traffic
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.data_parallel.peer_to_peer import MAX_PAIRWISE_WORKERS, PeerToPeer


class PeerToPeerCostModel(CostModel):
    """The cost of a step of `peer_to_peer`."""

    strategy: PeerToPeer

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        if self.strategy.kind == "sharded":
            return self._sharded_cost(workload, placement, batch, compute_model)
        return self._broadcast_cost(workload, placement, batch, compute_model)

    def _sharded_cost(self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel) -> Cost:
        compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
        workers = placement.num_workers
        element_size = workload.element_size
        shards = shard_sizes([workload.num_parameters], workers, "even")
        gradient_seconds = self._all_to_all_time(placement, lambda source, target: shards[target] * element_size)
        parameter_seconds = self._all_to_all_time(placement, lambda source, target: shards[source] * element_size)

        # Each worker sums the gradients of its shard and updates it. The others wait for the slowest.
        tensor_indices = tensor_indices_per_shard([parameter.numel for parameter in workload.parameters], shards)
        update_seconds = 0.0
        for rank, numel in enumerate(shards):
            num_tensors = len(tensor_indices[rank])
            sum_seconds = (workers - 1) * cost_terms.reduce_time(placement, rank, numel, workload, compute_model)
            step_seconds = cost_terms.update_time(placement, rank, numel, num_tensors, workload, compute_model)
            update_seconds = max(update_seconds, sum_seconds + step_seconds)
        if compute.host_per_kernel:
            # The device may have to wait for the host, which launches W - 1 sums but updates only its shard's tensors.
            max_tensors = max(len(indices) for indices in tensor_indices)
            skipped_kernels = workload.update_kernels * (1 - max_tensors / len(workload.parameters))
            launches_end = compute.host + (workers - 1 - skipped_kernels) * compute.host_per_kernel
            update_seconds = max(update_seconds, launches_end - compute.forward_backward - gradient_seconds)

        latency_terms = "2 (W - 1)" if self.strategy.sends == "one_at_a_time" else "2"
        return Cost(
            compute=compute.forward_backward + update_seconds,
            exposed_communication=gradient_seconds + parameter_seconds,
            sent=_sharded_traffic(shards, element_size),
            memory=cost_terms.worker_memory(
                workload,
                compute.max_local_batch_size,
                optimizer=1 / workers,
                gradients="moved",
                received=(workers - 1) * max(shards) * element_size,
            ),
            notes=(self._latency_note(latency_terms),),
        )

    def _broadcast_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel
    ) -> Cost:
        compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
        workers = placement.num_workers
        size = workload.gradient_bytes
        numel = workload.num_parameters
        ranks = placement.representative_ranks
        reduce_seconds = max(cost_terms.reduce_time(placement, rank, numel, workload, compute_model) for rank in ranks)
        exposed = self._all_to_all_time(placement, lambda source, target: size)
        sum_seconds = (workers - 1) * reduce_seconds
        update_seconds = compute.update_after(exposed + sum_seconds, (workers - 1) * compute.host_per_kernel)
        latency_terms = "W - 1" if self.strategy.sends == "one_at_a_time" else "1"
        return Cost(
            compute=compute.forward_backward + sum_seconds + update_seconds,
            exposed_communication=exposed,
            sent=(Traffic(nbytes=(workers - 1) * size, messages=workers - 1),) * workers,
            memory=cost_terms.worker_memory(
                workload, compute.max_local_batch_size, gradients="moved", received=(workers - 1) * size
            ),
            notes=(self._latency_note(latency_terms),),
        )

    def _all_to_all_time(self, placement: Placement, nbytes: Callable[[int, int], int]) -> float:
        """Return the seconds for all workers to send `nbytes(source, target)` bytes to each other."""
        workers = placement.num_workers
        sequential = self.strategy.sends == "one_at_a_time"

        def round_flows(distance: int) -> list[cost_terms.TransferSpec]:
            flows = []
            for source in range(workers):
                target = (source + distance) % workers
                flows.append((source, target, nbytes(source, target)))
            return flows

        if sequential and placement.homogeneous and workers > 1:
            # All rounds send the same sizes over separate links. Sum rather than multiply, to round as below.
            round_seconds = cost_terms.transfer_time(placement, round_flows(1))
            return sum([round_seconds] * (workers - 1))
        if workers > MAX_PAIRWISE_WORKERS:
            raise StrategyError(
                f"{self.strategy}: {workers:,} workers send {workers * (workers - 1):,} messages, "
                f"too many to estimate individually; give {MAX_PAIRWISE_WORKERS:,} workers or fewer"
            )
        if sequential:
            return sum(cost_terms.transfer_time(placement, round_flows(distance)) for distance in range(1, workers))
        all_flows = []
        for distance in range(1, workers):
            all_flows += round_flows(distance)
        return cost_terms.transfer_time(placement, all_flows)

    def _latency_note(self, terms: str) -> str:
        return f"sends {self.strategy.sends}: {terms} sequential latency terms"


def _sharded_traffic(shards: Sequence[int], element_size: int) -> tuple[Traffic, ...]:
    """Return what each worker sends: the gradients of the other shards, and its own shard to all other workers."""
    num_peers = len(shards) - 1
    total_numel = sum(shards)
    num_nonempty = len(shards) - shards.count(0)  # Empty shards are not sent.
    sent = []
    for numel in shards:
        if numel == 0:
            messages = num_nonempty
        else:
            messages = (num_nonempty - 1) + num_peers
        sent_numel = (total_numel - numel) + num_peers * numel
        sent.append(Traffic(nbytes=sent_numel * element_size, messages=messages))
    return tuple(sent)
