"""DT-FM: places pipeline stages and their replicas on a network with unequal links."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from geartrain.auto.layout_search.base import LayoutSearchCostModel, PipelineLayoutSearch
from geartrain.auto.layout_search.evaluator import (
    LayoutEvaluator,
    fit_with_fewest_microbatches,
    fit_with_gradient_accumulation,
)
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.layout import schedule_accepts_microbatches
from geartrain.core.strategy import Paper
from geartrain.papers.dt_fm.genetic_search import (
    evolve_stage_assignment,
    initial_stage_assignments,
)
from geartrain.papers.dt_fm.placement_cost import (
    StagePlacementCost,
    pairwise_latency_and_bandwidth,
)
from geartrain.simulator.descriptions import describes
from geartrain.simulator.graph.partitioned_model import partition_workload
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.model_parallel.parallel import Parallel

_MICROBATCHES_PER_STAGE = 8
"""More micro-batches per stage hardly shorten the pipeline bubble, so they are tried only to save memory."""


@dataclass(frozen=True, kw_only=True)
class DTFM(PipelineLayoutSearch):
    """Decides which device runs which stage of which pipeline replica, to avoid the network's slow links.

        partition the devices into stages           genetic algorithm with local search
        connect each pair of stages                 bottleneck matching
        order the stages                            shortest path through all of them

    Differs from the paper: the population also starts with two partitions by locality, and local search swaps pairs of
    devices instead of cycles. The step graph then chooses among these, the search's result and the given rank order.
    Replicas use the backend's collectives instead of a sharded parameter server. The `dtfm-datacenter`, `dtfm-spot` and
    `dtfm-two-sites` clusters have the paper's bandwidths; the authors' scheduler assumes up to eight times less.

    Args:
        pp: number of pipeline stages; none: search.
        schedule: pipeline schedule; none: the fastest.
        trials: number of offspring in the genetic algorithm.
        seed: seed of the genetic algorithm.

    Costs: those of `pipeline`, with `fsdp=true` if that is faster or needed. Only the links that carry them change.

    Use it across data centers or regions, with a cluster file that describes their links.

    Example:
        >>> str(DTFM(pp=8))
        'dt_fm:pp=8'
    """

    name = "dt_fm"
    summary = "places pipeline stages and replicas on a network with unequal links"
    paper = Paper(
        title="Decentralized Training of Foundation Models in Heterogeneous Environments",
        authors="Binhang Yuan and others",
        year=2022,
        venue="NeurIPS 2022, arXiv 2206.01288",
        section="cost model and scheduling algorithm",
    )

    schedule: Literal["1f1b", "gpipe", "zero_bubble"] | None = None
    trials: int = 100
    seed: int = 0

    def propose_layouts(self, evaluator: LayoutEvaluator) -> None:
        for pp in self.candidate_pipeline_degrees(evaluator):
            layouts = self._layouts_fitting_in_memory(pp, evaluator, sharded=True)
            if not layouts:
                continue
            # Whole replicas, as in the paper, need more memory. But a sharded stage gathers its weights only when its
            # first micro-batch arrives, so on slow links the stages wait for one another's all-gathers.
            if pp < evaluator.placement.num_workers:
                layouts += self._layouts_fitting_in_memory(pp, evaluator, sharded=False)
            # The placement depends on the stages and not on the schedule, so one search serves all layouts.
            for order in self.search_device_placements(layouts[0], evaluator):
                for layout in layouts:
                    evaluator.evaluate(replace(layout, rank_order=order))

    def _layouts_fitting_in_memory(self, pp: int, evaluator: LayoutEvaluator, *, sharded: bool) -> list[Parallel]:
        """Return a `pp`-stage layout for each pipeline schedule that fits in memory, with checkpointing if needed."""
        samples = evaluator.batch * pp // evaluator.placement.num_workers
        counts = [count for count in self.candidate_microbatch_counts(samples) if count <= samples]
        if pp > 1:
            # Start at the largest count that still shortens the bubble.
            while len(counts) > 1 and counts[1] <= _MICROBATCHES_PER_STAGE * pp:
                del counts[0]

        if pp == 1:
            schedules = ["1f1b"]
        elif self.schedule:
            schedules = [self.schedule]
        else:
            schedules = ["1f1b", "gpipe", "zero_bubble"]

        dp_shard = 0 if sharded else 1
        layouts = []
        checkpoints = ["none", "full"]
        for schedule in schedules:
            valid = [count for count in counts if schedule_accepts_microbatches(schedule, pp, count)]
            if not valid or (schedule == "zero_bubble" and valid[0] < pp):
                continue
            for checkpoint in list(checkpoints):
                layout = self.base_layout(pp=pp, dp_shard=dp_shard, schedule=schedule, activation_checkpoint=checkpoint)
                fitting = fit_with_fewest_microbatches(layout, valid, evaluator)
                if fitting:
                    layouts.append(fitting)
                    break
                if schedule == "1f1b":  # the other schedules need more memory
                    checkpoints.remove(checkpoint)
        if layouts or not sharded:
            return layouts
        return self._layouts_with_gradient_accumulation(pp, max(counts, default=1), evaluator)

    def _layouts_with_gradient_accumulation(
        self, pp: int, num_microbatches: int, evaluator: LayoutEvaluator
    ) -> list[Parallel]:
        """Return a pipeline that fits in memory by accumulating gradients over several rounds, if there is one."""
        if pp == 1:
            return []
        layout = self.base_layout(pp=pp, dp_shard=0, schedule=self.schedule or "1f1b", activation_checkpoint="full")
        fitting = fit_with_gradient_accumulation(replace(layout, num_microbatches=num_microbatches), evaluator)
        return [fitting] if fitting else []

    def search_device_placements(self, strategy: Parallel, evaluator: LayoutEvaluator) -> list[tuple[int, ...]]:
        """Return rank orders that put pipeline traffic on fast links. TP and context-parallel groups stay intact."""
        workers = evaluator.placement.num_workers
        group_size = strategy.tp * strategy.cp
        if strategy.pp == 1 or evaluator.placement.homogeneous:
            return []
        layout = evaluator.resolve_strategy_options(strategy).layout(workers)
        model = partition_workload(evaluator.workload, layout, strategy.framework)
        boundaries = [chunk.blocks[-1].unsharded.block for chunk in model.chunks[:-1]]
        samples = evaluator.batch * strategy.pp * group_size / workers
        # The search treats each group of `group_size` consecutive ranks as one device.
        latency, bandwidth = pairwise_latency_and_bandwidth(evaluator.placement, group_size)
        cost = StagePlacementCost(
            latency,
            bandwidth,
            num_stages=strategy.pp,
            gradient_bytes=model.workload.gradient_bytes / (strategy.pp * strategy.tp),
            activation_bytes=samples * max(block.numel * block.element_size for block in boundaries),
        )
        partitions = initial_stage_assignments(cost)
        partitions.append(evolve_stage_assignment(cost, partitions, self.trials, self.seed))
        grids = [cost.order_devices_into_pipelines(stages) for stages in partitions]
        grids.append(grids[-1][::-1])  # the objective is symmetric, but the first and the last stage differ

        ranks_by_device = np.arange(workers).reshape(-1, group_size)
        given_order = tuple(range(workers))  # has been evaluated already
        orders = []
        for grid in grids:
            order = tuple(ranks_by_device[grid].ravel().tolist())
            if order != given_order and order not in orders:
                orders.append(order)
        return orders


@describes(DTFM)
class DTFMCostModel(LayoutSearchCostModel):
    """The cost of a step of `dt_fm`, and of its search."""

    def planning_seconds(self, workload: Workload, num_workers: int) -> float:
        return 0.004 * len(workload.blocks) + 0.08 * num_workers  # measured on 4 to 32 workers


@describes(DTFM)
class DTFMClaims(Claims):
    """The results that `dt_fm` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(DTFM(), "close", DDP(), tolerance=1e-5),)
