"""The cost of one synchronous training step of a pipeline with unevenly replicated stages."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from geartrain.papers.shared.uneven_pipeline.cost import (
    AllReduceCost,
    ParameterCount,
    Ranks,
    WorkloadStageCostModel,
)
from geartrain.papers.shared.uneven_pipeline.list_scheduling import (
    MicrobatchTimes,
    StageTransferTimes,
    simulate_schedule_timeline,
)
from geartrain.papers.shared.uneven_pipeline.stage_plan import LOSS_SUMS_BYTES, StagePlan
from geartrain.simulator.step_cost import Cost, Traffic, sum_traffic
from geartrain.strategies.model_parallel.layout.pipeline_schedules import PipelineScheduleTable, ScheduleOp


class SynchronousPipelineCost:
    """Predicts a step of `SynchronousStageWorker` for one assignment of blocks and ranks to stages.

    Attributes:
        times: The compute, transfer and all-reduce times from which a schedule can be built.
    """

    def __init__(self, costs: WorkloadStageCostModel, plan: StagePlan) -> None:
        self._costs = costs
        self._plan = plan
        self._parameters = defaultdict[Ranks, ParameterCount](ParameterCount)
        for chunks, count in costs.parameters_by_chunks(plan.chunks).items():
            self._parameters[plan.chunk_layout().ranks_running_chunks(chunks)] += count
        self._all_reduces = {ranks: self._all_reduce_cost(ranks) for ranks in self._parameters}
        self._boundaries = []  # the first block after each cut, its senders and its receivers
        for chunk, blocks in enumerate(plan.chunks[:-1]):
            self._boundaries.append((blocks.stop, plan.ranks_of_chunk(chunk), plan.ranks_of_chunk(chunk + 1)))
        passes = [costs.compute_times(blocks, plan.ranks_of_chunk(chunk)) for chunk, blocks in enumerate(plan.chunks)]
        self.times = MicrobatchTimes(
            forward=tuple(forward for forward, _ in passes),
            backward=tuple(backward for _, backward in passes),
            channels=tuple(costs.stage_transfer_times(*boundary) for boundary in self._boundaries),
            all_reduce_times=tuple(self._exposed_all_reduce_time(stage.ranks[0]) for stage in plan.stages),
        )
        self._update_times = [self._optimizer_step_time(stage.ranks[0]) for stage in plan.stages]

    def _all_reduce_cost(self, ranks: Ranks) -> AllReduceCost:
        plan = self._plan
        chunks = [blocks for chunk, blocks in enumerate(plan.chunks) if plan.ranks_of_chunk(chunk) == ranks]
        if len(chunks) == 1 and len(ranks) > 1:
            return self._costs.overlapped_all_reduce_cost(chunks[0], ranks)
        return self._costs.all_reduce_cost(self._parameters[ranks], ranks)

    def _exposed_all_reduce_time(self, rank: int) -> float:
        return sum(cost.exposed for ranks, cost in self._all_reduces.items() if rank in ranks)

    def _optimizer_step_time(self, rank: int) -> float:
        groups = [ranks for ranks in self._parameters if rank in ranks]
        return sum(self._costs.optimizer_step_time(self._parameters[ranks], ranks) for ranks in groups)

    def step_cost(self, table: PipelineScheduleTable) -> Cost:
        """Return the time, traffic and memory of a step in which the stages follow the schedule `table`."""
        times = self.times
        num_stages = len(self._plan.stages)
        compute = 0.0
        for stage, update in enumerate(self._update_times):
            passes = times.forward[stage] + times.backward[stage]
            compute = max(compute, table.num_microbatches * passes + update)
        # The bubble is the idle time that remains with an infinitely fast network. The network causes the rest.
        free_channels = (StageTransferTimes(),) * len(times.channels)
        without_network = replace(times, channels=free_channels, all_reduce_times=(0.0,) * num_stages)
        bubble = max(0.0, self._step_time(table, without_network) - compute)
        exposed = max(0.0, self._step_time(table, times) - compute - bubble)
        transfers = table.num_microbatches * sum(c.forward + c.backward + 2 * c.latency for c in times.channels)
        all_reduce = max(cost.seconds for cost in self._all_reduces.values())
        memory = [self._stage_memory(stage, ops) for stage, ops in enumerate(table.ops_by_stage)]
        return Cost(
            compute=compute,
            bubble=bubble,
            exposed_communication=exposed,
            hidden_communication=max(0.0, transfers + max(all_reduce, *times.all_reduce_times) - exposed),
            sent=self._traffic(),
            memory=max(memory, key=lambda categories: sum(categories.values())),
        )

    def _step_time(self, table: PipelineScheduleTable, times: MicrobatchTimes) -> float:
        """Return the seconds per step. A stage's update overlaps the next step until its first input is computed."""
        timeline = simulate_schedule_timeline(table, times)
        spans = []
        for stage, end in enumerate(timeline.stage_end_times):
            start = 0.0
            if stage > 0:
                start = timeline.intervals[stage - 1][0].end
            spans.append(end + self._update_times[stage] - start)
        return max(spans)

    def _stage_memory(self, stage: int, ops: Sequence[ScheduleOp]) -> dict[str, int]:
        ranks = self._plan.stages[stage].ranks
        chunks = self._plan.chunks
        live = 0.0
        peak = 0.0
        for op in ops:
            saved = self._costs.activation_memory(chunks[op.chunk], ranks)
            if op.kind == "F":
                live += saved
            else:
                live -= saved
            peak = max(peak, live)
        return self._costs.memory([chunks[stage]], ranks, peak)

    def _traffic(self) -> tuple[Traffic, ...]:
        placement = self._costs.placement
        num_idle = len(self._plan.idle_ranks(placement.num_workers))
        to_idle = [Traffic()] * placement.num_ranks
        to_idle[self._plan.stages[0].ranks[0]] = Traffic(nbytes=num_idle * LOSS_SUMS_BYTES, messages=num_idle)
        boundaries = [self._costs.boundary_traffic(*boundary) for boundary in self._boundaries]
        all_reduces = [cost.sent for cost in self._all_reduces.values()]
        return sum_traffic([*boundaries, *all_reduces, to_idle], placement.num_ranks)
