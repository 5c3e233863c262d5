"""Cost model of gear training, a pipeline whose model chunks (gears) are updated at different rates.

Traffic is exact. The step time follows from timing the workers' `MultiratePipelineSchedule` until it repeats.
Contention between activations and all-reduces on the same links is ignored.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence

from geartrain.papers.gear_training.schedule import (
    MultiratePipelineSchedule,
    PipelineStageOp,
)
from geartrain.papers.shared.uneven_pipeline.cost import ParameterCount, Ranks, WorkloadStageCostModel
from geartrain.simulator.step_cost import Cost, sum_traffic

_STEPS_TO_STEADY_STATE = 4


def estimate_stage_memory(
    costs: WorkloadStageCostModel, chunks: Sequence[range], schedule: MultiratePipelineSchedule, ranks: Ranks
) -> dict[str, int]:
    """Return the peak bytes by category of a pipeline stage's replicas `ranks`, given every stage's block indices."""
    gears = schedule.chunk_layout().local_chunks(ranks[0])
    saved = sum(costs.activation_memory(chunks[gear], ranks) for gear in gears)
    in_flight = schedule.max_in_flight(gears[-1], costs.num_microbatches)
    memory = costs.memory([chunks[gear] for gear in gears], ranks, in_flight * saved)
    is_frozen = all(schedule.speeds[gear] == 0 for gear in gears)
    if is_frozen:
        memory.update(gradients=0, optimizer=0, buckets=0)
    return memory


class MultiratePipelineCost:
    """Predicts the step time, traffic and memory of a pipeline whose stages are updated at different rates.

    Args:
        chunks: The block indices of each stage.
    """

    def __init__(
        self, costs: WorkloadStageCostModel, chunks: Sequence[range], schedule: MultiratePipelineSchedule
    ) -> None:
        self._costs = costs
        self._chunks = chunks
        self._schedule = schedule
        self._layout = schedule.chunk_layout()

        # The trained parameters, by the gears that use them. A key has several gears only for tied weights.
        self._parameters: dict[tuple[int, ...], ParameterCount] = {}
        for gear in range(len(chunks)):
            self._parameters[(gear,)] = ParameterCount()
        for gears, count in costs.parameters_by_chunks(chunks).items():
            if self._layout.frozen_chunks.isdisjoint(gears):
                self._parameters[gears] = count
        self._tied_gears = [gears for gears in self._parameters if len(gears) > 1]
        trained = [gears[0] for gears, count in self._parameters.items() if count.tensors]
        self._first_trained_gear = min(trained, default=len(chunks))

        self._all_reduces = {}
        for gears, count in self._parameters.items():
            self._all_reduces[gears] = costs.all_reduce_cost(count, self._layout.ranks_running_chunks(gears))

        self._transfers = []
        self._boundary_traffic = []
        for gear, blocks in enumerate(chunks[:-1]):
            senders = schedule.ranks[gear]
            receivers = schedule.ranks[gear + 1]
            forward_only = gear < self._first_trained_gear  # no gradient returns to a frozen prefix
            self._transfers.append(costs.stage_transfer_times(blocks.stop, senders, receivers, forward_only))
            self._boundary_traffic.append(costs.boundary_traffic(blocks.stop, senders, receivers, forward_only))

        self._ops_by_rank: dict[int, list[PipelineStageOp]] = {}
        self._op_times: dict[PipelineStageOp, float] = {}
        for replicas in schedule.ranks:
            rank = replicas[0]  # one replica stands for each stage
            ops = schedule.training_ops(rank, costs.num_microbatches)
            self._ops_by_rank[rank] = ops
            for op in ops:
                self._op_times[op] = self._compute_time(op)

    def step_cost(self) -> Cost:
        """Return the cost of one global batch."""
        compute = max(self._total_time(ops) for ops in self._ops_by_rank.values())
        # Waiting that remains with a free network is the bubble. The rest is exposed communication.
        bubble = max(0.0, self._steady_state_step_time(with_network=False) - compute)
        exposed = max(0.0, self._steady_state_step_time(with_network=True) - compute - bubble)

        all_reduces = []
        for ops in self._ops_by_rank.values():
            all_reduces += [self._all_reduces[(op.gear,)] for op in ops if op.kind == "update"]
        tied_all_reduces = [self._all_reduces[gears] for gears in self._tied_gears]
        all_reduces += tied_all_reduces
        transfer_time = self._costs.num_microbatches * self._round_trip_time
        communication = transfer_time + sum(all_reduce.seconds for all_reduce in all_reduces)
        traffic = [*self._boundary_traffic, *(all_reduce.sent for all_reduce in all_reduces)]

        memory_by_stage = []
        for ranks in self._schedule.ranks:
            memory_by_stage.append(estimate_stage_memory(self._costs, self._chunks, self._schedule, ranks))

        # Tied weights are reduced and updated after the pipeline has drained, so nothing hides them.
        return Cost(
            compute=compute + sum(self._tied_weights_update_time(gears) for gears in self._tied_gears),
            bubble=bubble,
            exposed_communication=exposed + sum(all_reduce.seconds for all_reduce in tied_all_reduces),
            hidden_communication=max(0.0, communication - exposed),
            sent=sum_traffic(traffic, self._costs.placement.num_ranks),
            memory=max(memory_by_stage, key=lambda categories: sum(categories.values())),
        )

    @property
    def _round_trip_time(self) -> float:
        return sum(times.forward + times.backward + 2 * times.latency for times in self._transfers)

    def _total_time(self, ops: Sequence[PipelineStageOp]) -> float:
        return sum(self._op_times[op] for op in ops)

    def _tied_weights_update_time(self, gears: tuple[int, ...]) -> float:
        return self._costs.optimizer_step_time(self._parameters[gears], self._layout.ranks_running_chunks(gears))

    def _compute_time(self, op: PipelineStageOp) -> float:
        """Return the seconds of an operation on the pipeline stage's slowest replica, without communication."""
        costs = self._costs
        ranks = self._schedule.ranks[op.gear]
        parameters = self._parameters[(op.gear,)]
        update_points = self._schedule.optimizer_step_boundaries(op.gear, costs.num_microbatches)
        if op.kind == "update":
            seconds = costs.optimizer_step_time(parameters, ranks)
            if len(update_points) > 1:  # rescales the gradient of a part of the batch
                seconds += costs.elementwise_time(parameters, 2, ranks)
            return seconds

        forward, backward = costs.forward_backward_times(self._chunks[op.gear], ranks)
        if op.kind == "forward":
            return forward
        if op.gear < self._first_trained_gear:
            backward = 0.0
        if op.microbatch not in (0, *update_points):  # adds to the gradients of earlier micro-batches
            backward += costs.elementwise_time(parameters, 3, ranks)
        return backward

    def _steady_state_step_time(self, *, with_network: bool) -> float:
        """Return the seconds of a late step. Earlier ones differ, since the stages start together and drift apart."""
        clocks = dict.fromkeys(self._ops_by_rank, 0.0)
        for _ in range(_STEPS_TO_STEADY_STATE):
            starts = dict(clocks)
            self._simulate_one_step(clocks, with_network)
        return max(clocks[rank] - starts[rank] for rank in clocks)

    def _simulate_one_step(self, clocks: dict[int, float], with_network: bool) -> None:
        """Advance each stage's clock, in place, to the time at which it has finished one more global batch."""
        queues = {rank: deque(ops) for rank, ops in self._ops_by_rank.items()}
        end_times: dict[PipelineStageOp, float] = {}
        link_free_times: dict[tuple[str, int], float] = defaultdict(float)
        for gear, ranks in enumerate(self._schedule.ranks):  # a stage posts its receives when it begins a step
            link_free_times["forward", gear] = clocks[ranks[0]]
        while any(queues.values()):
            for rank, queue in queues.items():
                while queue:
                    op = queue[0]
                    producer = self._op_producing_input(op)
                    if producer is not None and producer not in end_times:
                        break  # another rank must advance first
                    queue.popleft()

                    input_time = 0.0
                    if producer is not None:
                        input_time = end_times[producer]
                        if with_network:
                            input_time = self._simulate_activation_transfer(op, input_time, link_free_times)
                    end = max(clocks[rank], input_time) + self._op_times[op]
                    if with_network and op.kind == "update":
                        end += self._all_reduces[(op.gear,)].seconds
                    clocks[rank] = end
                    end_times[op] = end

    def _op_producing_input(self, op: PipelineStageOp) -> PipelineStageOp | None:
        """Return the pass of an adjacent pipeline stage that produces the activations or gradients for `op`, if any."""
        if op.kind == "forward" and op.gear > 0:
            return op._replace(gear=op.gear - 1)
        if op.kind == "backward" and op.gear + 1 < len(self._chunks):
            return op._replace(gear=op.gear + 1)
        return None

    def _simulate_activation_transfer(
        self, op: PipelineStageOp, sent_at: float, link_free_times: dict[tuple[str, int], float]
    ) -> float:
        """Reserve the modeled link for the input of the pipeline operation `op`, and return its arrival time."""
        if op.kind == "forward":
            times = self._transfers[op.gear - 1]
            duration = times.forward
        else:
            times = self._transfers[op.gear]
            duration = times.backward
        end = max(sent_at, link_free_times[op.kind, op.gear]) + duration
        link_free_times[op.kind, op.gear] = end
        return end + times.latency
