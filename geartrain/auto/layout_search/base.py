"""`LayoutSearch`, the base class of strategies that choose a `Parallel` layout for the model and the cluster."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from geartrain.auto.layout_search.evaluator import EvaluatedLayout, LayoutEvaluator
from geartrain.common.divisors import divisors
from geartrain.common.errors import InsufficientMemoryError, StrategyError
from geartrain.common.units import format_memory
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.core.options.fields import Count, Size
from geartrain.core.strategy import Roles, Strategy
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.costs.cache import CostCache
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.descriptions import describes
from geartrain.simulator.rank_memory import most_memory_constrained_rank
from geartrain.simulator.step_cost import Cost
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.options import CheckpointOptions, PrecisionOptions

if TYPE_CHECKING:
    from geartrain.core.context import Context
    from geartrain.core.task.definition import Task
    from geartrain.core.worker import Worker

_MAX_PIPELINE_STAGES = 32


@dataclass(frozen=True, kw_only=True)
class LayoutSearch(CostBasedChoice, PrecisionOptions, Strategy):
    """A strategy that resolves to the fastest `Parallel` layout that its search finds within a memory limit.

    Args:
        memory_limit: bytes of tensors per device; none: what `predict` finds to fit, and not just tightly.
        num_microbatches: micro-batches per step; none: search.
        framework: the training framework whose kernels the search assumes.
    """

    on_resize = "parts"
    attach_unsupported_reason = Parallel.attach_unsupported_reason
    splits_model = True

    memory_limit: Size | None = None
    num_microbatches: Count | None = None
    framework: FrameworkSpec = EAGER

    @abstractmethod
    def propose_layouts(self, evaluator: LayoutEvaluator) -> None:
        """Generate candidate parallel layouts and pass them to `evaluator`, which keeps the fastest that fits."""

    def base_layout(self, **options: Any) -> Parallel:
        """Return a candidate `Parallel` strategy with `options`, and the layout search's dtypes and framework."""
        return Parallel(
            param_dtype=self.param_dtype, reduce_dtype=self.reduce_dtype, framework=self.framework, **options
        )

    def candidate_microbatch_counts(self, samples: int) -> list[int]:
        """Return the micro-batch counts to try: the user's, or divisors of `samples` spaced at least 2x apart."""
        if self.num_microbatches:
            return [self.num_microbatches]
        counts = [1]
        for divisor in divisors(samples):
            if divisor >= 2 * counts[-1]:
                counts.append(divisor)
        return counts

    def search(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> EvaluatedLayout:
        """Return the best layout for the global batch size `batch`, with its predicted time and memory.

        Raises:
            InsufficientMemoryError: If no candidate fits.
            StrategyError: If the options leave no candidate for this model, batch and number of workers.
        """
        self.roles(placement.num_workers)
        evaluator = LayoutEvaluator(CostCache(workload), placement, batch, compute_model, self.memory_limit)
        self.propose_layouts(evaluator)
        if evaluator.best is not None:
            return evaluator.best
        if evaluator.smallest is None:
            raise StrategyError(
                f"{self} has no layout of {workload.name} for {placement.num_workers} worker(s) and a batch of "
                f"{batch}.\n  give a batch that is a multiple of workers x num_microbatches, or fewer stages"
            )
        required = evaluator.smallest.peak_bytes
        limit = self.memory_limit or _room_for_tensors(evaluator.smallest)
        raise InsufficientMemoryError(
            f"the smallest layout that {self.name} finds needs {format_memory(required)} per device, "
            f"{format_memory(required - limit)} more than the limit.\n"
            "  give more workers or a higher memory_limit; `geartrain predict --strategies auto` tries other layouts",
            required_bytes=required,
            available_bytes=limit,
        )

    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> Parallel:
        if workload is None:
            raise StrategyError(
                f"{self.name} needs the model's costs, but the model could not be traced.\n"
                "  give a layout yourself, with fsdp or parallel"
            )
        return self.search(workload, placement, batch, compute_model).strategy

    def bind(self, ctx: Context, task: Task) -> Worker:
        raise StrategyError(
            f"{self.name} has not chosen a layout yet.\n"
            "  bind the result of choose_options(workload, placement, batch), or use geartrain.train"
        )


@describes(LayoutSearch)
class LayoutSearchCostModel(CostModel):
    """The cost of a step of `LayoutSearch`."""

    strategy: LayoutSearch

    def planning_seconds(self, workload: Workload, num_workers: int) -> float:
        return 0.005 * len(workload.blocks)  # for a search that evaluates a few dozen layouts

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        resolved = self.strategy.choose_options(workload, placement, batch, compute_model)
        return CostModel.of(resolved).step_cost(workload, placement, batch, compute_model)


@dataclass(frozen=True, kw_only=True)
class ShardingSearch(CheckpointOptions, LayoutSearch):
    """A layout search that chooses how data-parallel workers shard their state, for a given checkpointing mode."""


@dataclass(frozen=True, kw_only=True)
class PipelineLayoutSearch(LayoutSearch):
    """A layout search that also chooses the number of pipeline stages, unless `pp` is given."""

    pp: Count | None = None

    def roles(self, num_workers: int) -> Roles:
        if num_workers % (self.pp or 1):
            valid = " or ".join(str(pp) for pp in divisors(num_workers))
            raise StrategyError(f"{self.name}: pp={self.pp} does not divide the {num_workers} worker(s); give {valid}")
        return Roles()

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        return 0, 1  # any batch size may be valid until the layout is known

    def candidate_pipeline_degrees(self, evaluator: LayoutEvaluator) -> list[int]:
        """Return the numbers of stages to try: divisors of the world size into which the model can be split."""
        if self.pp:
            return [self.pp]
        cut_points = [block for block in evaluator.workload.blocks[:-1] if block.has_single_output]
        max_stages = min(len(cut_points) + 1, _MAX_PIPELINE_STAGES)
        return [pp for pp in divisors(evaluator.placement.num_workers) if pp <= max_stages]


def _room_for_tensors(layout: EvaluatedLayout) -> int:
    """Return the bytes of tensors above which the fullest device of `layout` is tight."""
    rank = most_memory_constrained_rank(layout.memory)
    return rank.limiting_usage.capacity - (rank.required_high - rank.total)
