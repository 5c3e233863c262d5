"""Stanza: most workers train the convolutional layers of a CNN, and a few train its dense layers for all of them."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Equivalence
from geartrain.core.options.fields import Count
from geartrain.core.strategy import Paper, Roles
from geartrain.papers.shared.uneven_pipeline.cost import WorkloadStageCostModel
from geartrain.papers.shared.uneven_pipeline.stage_plan import PipelineChunkPlacement, StageAssignment, StagePlan
from geartrain.papers.shared.uneven_pipeline.strategy import UnevenPipelineClaims, UnevenPipelineStrategy
from geartrain.papers.shared.uneven_pipeline.synchronous_cost import SynchronousPipelineCost
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.search_space import SearchSpace
from geartrain.simulator.workload.pipeline_chunks import block_indices_by_chunk, with_sequential_blocks
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.model_parallel.layout.pipeline_schedules import PipelineScheduleTable, parse_schedule

if TYPE_CHECKING:
    from geartrain.core.strategy_api import Context, Task, Worker

_MAX_EXHAUSTIVE_DENSE_WORKERS = 8  # beyond this, only powers of two are tried


@dataclass(frozen=True, kw_only=True)
class Stanza(CostBasedChoice, UnevenPipelineStrategy):
    """Gives the dense layers of a CNN to a few workers, so that their large gradients never cross the whole cluster.

        convolution workers   forward on their samples;  send the activations to a dense worker
        dense workers         concatenate;  forward, loss, backward;  send the activations' gradients back
        convolution workers   backward
        both groups           all-reduce their own gradients;  w <- w - lr * g

    Differs from the paper: only its abstract and introduction were read. The all-reduces, which overlap backward,
    and the choice of the number of dense workers are ours. Dense workers load the labels instead of receiving them.

    Args:
        dense_workers: number of workers, the last ranks, that hold the dense layers; none: the fastest number.
        split_points: first module of the dense workers; none: the first of the linear layers that end the model.
        num_microbatches: micro-batches per step; with more than one, the two groups compute at the same time.

    Costs, per step, for A bytes of activations of the global batch, and C and D workers with M_c and M_d bytes of
    convolutional and dense gradients: all workers together send 2 A + 2 M_c (C - 1) + 2 M_d (D - 1).

    Use it on a slow network for models like AlexNet and VGG, whose dense layers have most of the parameters and little
    of the compute. On a fast network it is slower than `ddp`, because fewer workers share the convolutions.

    Example:
        >>> str(Stanza(dense_workers=2))
        'stanza:dense_workers=2'
    """

    name = "stanza"
    summary = "a few workers train the dense layers of a CNN for all the others"
    paper = Paper(
        title="Stanza: Layer Separation for Distributed Training in Deep Learning",
        authors="Xiaorui Wu, Hong Xu, Bo Li, Yongqiang Xiong",
        year=2018,
        venue="arXiv 1812.10624",
        section="abstract and introduction",
    )

    dense_workers: Count | None = None
    split_points: str | None = None
    num_microbatches: Count = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.split_points is not None and "+" in self.split_points:
            raise StrategyError(f"stanza has two stages, but got split_points={self.split_points}; name one module")

    def roles(self, num_workers: int) -> Roles:
        if num_workers <= (self.dense_workers or 1):
            raise StrategyError(
                f"stanza needs {self.dense_workers or 1} dense worker(s) and at least one for the convolutions, but "
                f"got {num_workers} in all; give more workers"
            )
        return Roles()

    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> Stanza:
        self.roles(placement.num_workers)
        if batch < self.num_microbatches:
            raise StrategyError(f"num_microbatches={self.num_microbatches} exceeds the batch of {batch}; give fewer")
        if workload is None:
            return self
        self._check_splittable(workload, 2)
        resolved = replace(self, split_points=self.split_points or find_first_dense_module(workload))
        if self.dense_workers:
            return resolved
        costs = WorkloadStageCostModel(workload, placement, batch, self.num_microbatches, compute_model)
        candidates = []
        for count in range(1, placement.num_workers // 2 + 1):
            is_power_of_two = count.bit_count() == 1
            if count <= _MAX_EXHAUSTIVE_DENSE_WORKERS or is_power_of_two:
                candidates.append(replace(resolved, dense_workers=count))
        return min(candidates, key=lambda candidate: candidate.pipeline_cost(costs).step_time)

    def chunk_layout(self, num_workers: int) -> PipelineChunkPlacement:
        if self.split_points is None:
            raise StrategyError(
                "stanza cannot find the dense layers of an untraced model; name the first in split_points"
            )
        ranks = tuple(range(num_workers))
        num_dense = self.dense_workers or 1
        return PipelineChunkPlacement((self.split_points,), (ranks[:-num_dense], ranks[-num_dense:]))

    @property
    def _schedule(self) -> PipelineScheduleTable:
        """The pipeline schedule: all forwards first on convolution ranks, an immediate backward on dense ranks."""
        count = self.num_microbatches
        convolution_order = f"F{count}B{count}"
        dense_order = "FB" * count
        return parse_schedule(f"{convolution_order}/{dense_order}", count)

    def bind(self, ctx: Context, task: Task) -> Worker:
        from geartrain.papers.shared.uneven_pipeline.worker import SynchronousStageWorker

        self.roles(ctx.num_workers)
        return SynchronousStageWorker(ctx, task, self.chunk_layout(ctx.num_workers), self._schedule)

    def pipeline_cost(self, costs: WorkloadStageCostModel) -> Cost:
        """Return the cost of a step with this split, which must be resolved."""
        layout = self.chunk_layout(costs.num_devices)
        chunks = block_indices_by_chunk(costs.workload, layout.split_points)
        stages = []
        for blocks, ranks in zip(chunks, layout.ranks, strict=True):
            stages.append(StageAssignment(num_blocks=len(blocks), ranks=ranks))
        return SynchronousPipelineCost(costs, StagePlan(tuple(stages))).step_cost(self._schedule)


@describes(Stanza)
class StanzaCostModel(CostModel):
    """The cost of a step of `stanza`."""

    strategy: Stanza

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        resolved = self.strategy.choose_options(workload, placement, batch, compute_model)
        costs = WorkloadStageCostModel(workload, placement, batch, self.strategy.num_microbatches, compute_model)
        cost = resolved.pipeline_cost(costs)
        note = f"{resolved.dense_workers} dense worker(s) hold the layers from {resolved.split_points} on"
        if batch >= placement.num_workers and cost.step_time:
            ddp_seconds = CostModel.of(DDP()).step_cost(workload, placement, batch, compute_model).step_time
            speedup = ddp_seconds / cost.step_time
            verdict = "is faster" if speedup > 1 else "is no faster"
            note += f"; this {verdict}: {speedup:.2f} times the speed of default ddp"
        return replace(cost, notes=(note,))


@describes(Stanza)
class StanzaSearchSpace(SearchSpace):
    """What the searches try for `stanza`."""

    options = {"dense_workers": (1, 2, 3, 4, 8, 16, 32), "num_microbatches": (1, 2, 4, 8)}


@describes(Stanza)
class StanzaClaims(UnevenPipelineClaims):
    """The results that `stanza` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (Equivalence(Stanza(), "close", DDP(), num_workers=4, needs_linear_optimizer=True),)


def find_first_dense_module(workload: Workload) -> str:
    """Return the name of the first module of a model's dense head.

    The head consists of the final blocks that have no convolution weights and, except for the last, return one vector
    per sample. It never includes the model's first block.

    Raises:
        StrategyError: If the model does not end in such blocks.
    """
    blocks = with_sequential_blocks(workload).blocks
    first_module = None
    for block in reversed(blocks[1:]):
        shapes = [parameter.shape for parameter in workload.parameters if block.contains(parameter.name)]
        has_convolution = any(len(shape) > 2 for shape in shapes)
        returns_vector = len(block.shape) <= 1 or block is blocks[-1]
        if has_convolution or not returns_vector:
            break
        if shapes or block.tied_parameters:
            first_module = block.modules[0]
    if first_module is None:
        raise StrategyError(
            f"stanza needs a model that ends in trainable dense layers, and {workload.name} does not.\n"
            "  name a module in split_points, or use spp or ddp"
        )
    return first_module
