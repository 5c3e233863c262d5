"""The cost model of `dpsgd`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.comm.averaging import gossip_graphs
from geartrain.comm.averaging.mixing import GRAPH_NAMES, load_mixing
from geartrain.comm.averaging.node_groups import assign_replica_groups
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import (
    DEFAULT_COMPUTE,
    ComputeModel,
    Cost,
    Placement,
    Traffic,
    grouped_collective_cost,
)
from geartrain.simulator.graph.checkpointed_workload import checkpointed_workload
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.decentralized.dpsgd import DPSGD


class DPSGDCostModel(CostModel):
    """The cost of a step of `dpsgd`."""

    strategy: DPSGD

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        workload = checkpointed_workload(workload, strategy.activation_checkpoint)
        replica_groups = assign_replica_groups(
            placement.nodes[: placement.num_workers], hierarchical=strategy.hierarchical
        )
        leaders = [members[0] for members in replica_groups]
        compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
        sent = [Traffic()] * placement.num_ranks
        reduce_seconds = grouped_collective_cost("all_reduce", placement, workload, replica_groups, sent)

        # Once in a period.
        mixing_traffic = [Traffic()] * placement.num_ranks
        broadcast_seconds = grouped_collective_cost("broadcast", placement, workload, replica_groups, mixing_traffic)
        mixing = self._mixing_cost(placement, workload, leaders, mixing_traffic)
        combine_seconds = 0.0
        if mixing.memory_passes:
            combine_seconds = cost_terms.memory_bound_op_time(
                placement, mixing.memory_passes, mixing.num_kernels, workload, compute_model
            )

        consensus_traffic = [Traffic()] * placement.num_ranks
        consensus_seconds = 0.0
        consensus_bytes = 0
        if strategy.consensus_every:
            seconds = _mean_cost(placement, workload, workload.num_parameters, leaders, consensus_traffic)
            consensus_seconds = seconds / strategy.consensus_every
            consensus_bytes = workload.gradient_bytes
        for rank in range(placement.num_ranks):
            sent[rank] += mixing_traffic[rank].amortized(strategy.period)
            sent[rank] += consensus_traffic[rank].amortized(strategy.consensus_every or 1)

        hidden = 0.0
        stall_before_update = reduce_seconds
        if strategy.order == "combine_then_adapt":  # the models travel during forward, backward and the all-reduce
            hidden = min(mixing.seconds, compute.forward_backward + reduce_seconds)
            stall_before_update += mixing.seconds - hidden
        mixing_step = combine_seconds + compute.update_after(stall_before_update)
        other_steps = (strategy.period - 1) * compute.update_after(reduce_seconds)
        exposed_mixing = (mixing.seconds - hidden + broadcast_seconds) / strategy.period
        return Cost(
            compute=compute.forward_backward + (mixing_step + other_steps) / strategy.period,
            exposed_communication=reduce_seconds + exposed_mixing + consensus_seconds,
            hidden_communication=hidden / strategy.period,
            sent=tuple(sent),
            memory=cost_terms.worker_memory(
                workload,
                compute.max_local_batch_size,
                gradients="moved",
                post_backward_temporaries=consensus_bytes,
                received=mixing.buffer_bytes,
            ),
            notes=tuple(self._cost_notes(len(leaders))),
        )

    def _mixing_cost(
        self, placement: Placement, workload: Workload, leaders: Sequence[int], sent: list[Traffic]
    ) -> _MixingCost:
        """Estimate the cost of averaging models with the neighbors once, and add its traffic to `sent`."""
        strategy = self.strategy
        if len(leaders) == 1:
            return _MixingCost()
        numel = workload.num_parameters
        mask_passes = 0.0
        mask_kernels = 0
        if strategy.mask is not None:  # a permutation of 8-byte indices, and a few kernels that gather and scatter
            numel = max(1, int(strategy.mask.density * numel))
            mask_passes = 8 / workload.element_size
            mask_kernels = 6
        fraction = numel / workload.num_parameters

        if strategy.graph == "uniform":
            seconds = _mean_cost(placement, workload, numel, leaders, sent)
            buffer_bytes = numel * max(4, workload.element_size)
            return _MixingCost(seconds, mask_passes + 4 * fraction, mask_kernels + 2, buffer_bytes)

        nbytes = numel * workload.element_size
        mixing = load_mixing(strategy.graph, len(leaders))
        flows = []
        for leader, sources, targets in zip(leaders, mixing.sources, mixing.targets, strict=True):
            sent[leader] += Traffic(nbytes=len(targets) * nbytes, messages=len(targets))
            flows += [(leaders[source], leader, nbytes) for source in sources]
        # Scaling the own model takes one kernel and two passes over memory, and adding a neighbor's one and three.
        degree = max(len(sources) for sources in mixing.sources)
        passes = mask_passes + (2 + 3 * degree) * fraction
        return _MixingCost(
            cost_terms.transfer_time(placement, flows), passes, mask_kernels + 1 + degree, degree * nbytes
        )

    def _cost_notes(self, num_replicas: int) -> Sequence[str]:
        strategy = self.strategy
        notes = []
        for name in GRAPH_NAMES:
            if name == strategy.graph and strategy.period == 1 and strategy.mask is None:
                notes.append(gossip_graphs.describe_consensus_speed(name, num_replicas))
        if strategy.graph == "random_ring":
            notes.append("if links differ, the time is for the random ring of step 0")
        if strategy.consensus_every:
            notes.append(
                f"the mean over {strategy.consensus_every} steps, of which one measures the consensus distance"
            )
        return notes


@dataclass(frozen=True)
class _MixingCost:
    """The cost of averaging the model with those of the neighbors in one step.

    Attributes:
        seconds: Time of the transfers.
        memory_passes, num_kernels: The work of combining the models, in passes over one model's memory and launches.
        buffer_bytes: Memory for what a worker receives.
    """

    seconds: float = 0.0
    memory_passes: float = 0.0
    num_kernels: int = 0
    buffer_bytes: int = 0


def _mean_cost(
    placement: Placement, workload: Workload, numel: int, ranks: Sequence[int], sent: list[Traffic]
) -> float:
    """Return the seconds of an all-reduce of weights, in float32 at least, and add its traffic to `sent`."""
    size = max(4, workload.element_size)
    seconds, traffic = native_collective_cost(placement, "all_reduce", numel * size, size, ranks)
    for rank, rank_traffic in zip(ranks, traffic, strict=True):
        sent[rank] += rank_traffic
    return seconds
