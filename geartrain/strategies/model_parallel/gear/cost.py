"""Cost model of gear training, a pipeline whose model chunks (gears) are updated at different rates.

Traffic is exact. The step time follows from timing the workers' `MultiratePipelineSchedule` until it repeats.
Contention between activations and all-reduces on the same links is ignored.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import replace

from geartrain.distributed.parallel.uneven_pipeline.cost import ParameterCount, Ranks, WorkloadStageCostModel
from geartrain.perf.step_cost import Cost, Traffic, sum_traffic
from geartrain.strategies.model_parallel.gear.async_workers import HEADER_BYTES
from geartrain.strategies.model_parallel.gear.schedule import (
    MultiratePipelineSchedule,
    PipelineStageOp,
)

_STEPS_TO_STEADY_STATE = 4


def estimate_stage_memory(
    costs: WorkloadStageCostModel, chunks: Sequence[range], schedule: MultiratePipelineSchedule, ranks: Ranks
) -> dict[str, int]:
    """Return the peak bytes by category of a pipeline stage's replicas `ranks`, given every stage's block indices."""
    gears = schedule.chunk_layout().local_chunks(ranks[0])
    saved = sum(costs.activation_memory(chunks[gear], ranks) for gear in gears)
    in_flight = schedule.max_in_flight(gears[-1], costs.num_microbatches)
    memory = costs.memory([chunks[gear] for gear in gears], ranks, in_flight * saved)
    if any(map(schedule.stashes_weights, gears)):
        memory["parameters"] += memory["gradients"]
    if not any(schedule.speeds[gear] for gear in gears):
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
        self._layout = layout = schedule.chunk_layout()
        self._parameters = {(gear,): ParameterCount() for gear in range(len(chunks))} | {
            gears: count
            for gears, count in costs.parameters_by_chunks(chunks).items()
            if layout.frozen_chunks.isdisjoint(gears)
        }
        self._tied_gears = [gears for gears in self._parameters if len(gears) > 1]
        trained = [gears[0] for gears, count in self._parameters.items() if count.tensors]
        self._first_trained_gear = min(trained, default=len(chunks))
        self._all_reduces = {
            gears: costs.all_reduce_cost(count, layout.ranks_running_chunks(gears))
            for gears, count in self._parameters.items()
        }
        self._boundaries = [
            (blocks.stop, schedule.ranks[gear], schedule.ranks[gear + 1], gear < self._first_trained_gear)
            for gear, blocks in enumerate(chunks[:-1])
        ]
        self._transfers = [costs.stage_transfer_times(*boundary) for boundary in self._boundaries]
        count = costs.num_microbatches
        self._ops_by_rank = {  # one replica stands for each stage
            rank: schedule.training_ops(rank, count) + schedule.cached_activation_training_ops(rank, count)
            for rank, *_ in schedule.ranks
        }
        self._op_times = {op: self._compute_time(op) for ops in self._ops_by_rank.values() for op in ops}

    def step_cost(self) -> Cost:
        """Return the cost of a step in which all pipeline stages work on the same global batch."""
        compute = max(sum(self._op_times[op] for op in ops) for ops in self._ops_by_rank.values())
        bubble = max(0.0, self._steady_state_step_time(with_network=False) - compute)
        exposed = max(0.0, self._steady_state_step_time(with_network=True) - compute - bubble)
        updates = [(op.gear,) for ops in self._ops_by_rank.values() for op in ops if op.kind == "update"]
        all_reduces = [self._all_reduces[gears] for gears in (*updates, *self._tied_gears)]
        communication = self._costs.num_microbatches * self._round_trip_time + sum(time for time, _ in all_reduces)
        traffic = [self._costs.boundary_traffic(*boundary) for boundary in self._boundaries]
        memory = [estimate_stage_memory(self._costs, self._chunks, self._schedule, r) for r in self._schedule.ranks]
        return Cost(
            compute=compute + sum(map(self._tied_weights_update_time, self._tied_gears)),
            bubble=bubble,
            exposed_communication=exposed + sum(self._all_reduces[gears][0] for gears in self._tied_gears),
            hidden_communication=max(0.0, communication - exposed),
            sent=sum_traffic(traffic + [sent for _, sent in all_reduces], self._costs.placement.num_ranks),
            memory=max(memory, key=lambda categories: sum(categories.values())),
        )

    def asynchronous_step_cost(self, max_in_flight: int) -> Cost:
        """Estimate the step cost of an asynchronous two-stage pipeline with up to `max_in_flight` micro-batches."""
        count = self._costs.num_microbatches
        (transfer,) = self._transfers
        busy = [sum(self._op_times[op] for op in self._schedule.training_ops(rank, count)) for rank in range(2)]
        latency_bound = (sum(busy) + count * self._round_trip_time) / max_in_flight
        step_time = max(*busy, latency_bound, count * transfer.forward)
        cost = self.step_cost()
        headers = Traffic(nbytes=count * HEADER_BYTES, messages=count)
        sent = tuple(traffic + headers for traffic in cost.sent)
        return replace(cost, compute=max(busy), bubble=0.0, exposed_communication=step_time - max(busy), sent=sent)

    @property
    def _round_trip_time(self) -> float:
        return sum(times.forward + times.backward + 2 * times.latency for times in self._transfers)

    def _tied_weights_update_time(self, gears: tuple[int, ...]) -> float:
        return self._costs.optimizer_step_time(self._parameters[gears], self._layout.ranks_running_chunks(gears))

    def _compute_time(self, op: PipelineStageOp) -> float:
        """Return the seconds of an operation on the pipeline stage's slowest replica, without communication."""
        costs = self._costs
        ranks = self._schedule.ranks[op.gear]
        parameters = self._parameters[op.gear,]
        update_points = self._schedule.optimizer_step_boundaries(op.gear, costs.num_microbatches)
        if op.kind == "update":
            rescales = len(update_points) > 1
            stashes = self._schedule.stashes_weights(op.gear) and op.microbatch + 1 < costs.num_microbatches
            return costs.optimizer_step_time(parameters, ranks) + (rescales + stashes) * costs.elementwise_time(
                parameters, 2, ranks
            )
        forward, backward = costs.forward_backward_times(self._chunks[op.gear], ranks)
        if op.gear < self._first_trained_gear:
            backward = 0.0
        if op.microbatch not in (0, *update_points):  # adds to the gradients of earlier micro-batches
            backward += costs.elementwise_time(parameters, 3, ranks)
        return {"forward": forward, "backward": backward, "replay": forward + backward}[op.kind]

    def _steady_state_step_time(self, *, with_network: bool) -> float:
        clocks = dict.fromkeys(self._ops_by_rank, 0.0)
        for _ in range(_STEPS_TO_STEADY_STATE):
            starts = dict(clocks)
            self._simulate_one_step(clocks, with_network)
        return max(clocks[rank] - starts[rank] for rank in clocks)

    def _simulate_one_step(self, clocks: dict[int, float], with_network: bool) -> None:
        """Advance each stage's clock, in place, to the time at which it has finished one more global batch."""
        queues = {rank: deque(ops) for rank, ops in self._ops_by_rank.items()}
        end_times: dict[PipelineStageOp, float] = {}
        link_free_times = defaultdict[tuple[str, int], float](float)
        for gear, ranks in enumerate(self._schedule.ranks):  # a stage posts its receives when it begins a step
            link_free_times["forward", gear] = clocks[ranks[0]]
        while any(queues.values()):
            for rank, queue in queues.items():
                while queue and ((producer := self._op_producing_input(queue[0])) is None or producer in end_times):
                    op = queue.popleft()
                    ready = end_times[producer] if producer else 0.0
                    if with_network and producer:
                        ready = self._simulate_activation_transfer(op, ready, link_free_times)
                    all_reduce = self._all_reduces[op.gear,][0] if with_network and op.kind == "update" else 0.0
                    end_times[op] = clocks[rank] = max(clocks[rank], ready) + self._op_times[op] + all_reduce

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
        times = self._transfers[op.gear - 1 if op.kind == "forward" else op.gear]
        start = max(sent_at, link_free_times[op.kind, op.gear])
        link_free_times[op.kind, op.gear] = end = start + (times.forward if op.kind == "forward" else times.backward)
        return end + times.latency
