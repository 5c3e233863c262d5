"""`CostModel`, which tells predictions what a step of a strategy costs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from geartrain.common.errors import StrategyError
from geartrain.core.options.fields import AccumulationOptions
from geartrain.core.strategy import Strategy
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.descriptions import StrategyDescription
from geartrain.simulator.step_cost import Cost
from geartrain.simulator.workload.spec import Workload


class CostModel(StrategyDescription):
    """Predicts the cost of a strategy's step. Look it up with `CostModel.of(strategy)`; register one with `describes`.

    A cost model is optional. Without `step_cost`, `predict` simulates a few steps, which is slower.

    Attributes:
        includes_accumulation: Whether `step_cost` accounts for gradient accumulation. If not, such runs are simulated.
        includes_sparse_gradients: Whether `step_cost` counts only the touched rows of sparse gradients.
    """

    group = "geartrain.cost_models"
    misplaced_members: ClassVar[Mapping[str, str]] = {
        "cost": "step_cost",
        "step_cost": "step_cost",
        "has_analytical_model": "is_analytical",
        "cost_includes_accumulation": "includes_accumulation",
        "cost_includes_sparse_gradients": "includes_sparse_gradients",
        "steps_per_wait": "steps_per_wait",
    }

    includes_accumulation: ClassVar[bool] = False
    includes_sparse_gradients: ClassVar[bool] = False

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        """Return the analytical cost of one training step, averaged over the strategy's `steps_per_period` steps.

        Byte and message counts are exact from the second period on, excluding shutdown traffic.

        Args:
            workload: Description of one training step.
            placement: Assignment of workers and services to devices.
            batch: Global batch size.
            compute_model: Estimates compute time on the devices.

        Raises:
            StrategyError: If the strategy has no analytical model.
        """
        raise StrategyError(f"{self.strategy.name} has no analytical model; `geartrain predict` simulates it")

    def planning_seconds(self, workload: Workload, num_workers: int) -> float:
        """Return about how long one core takes to resolve the strategy's options, or 0 if that needs no search.

        `auto` tries a strategy only if this fits into what remains of its time.
        """
        return 0.0

    @property
    def is_analytical(self) -> bool:
        """Whether `step_cost` covers the strategy with its options. If not, `predict` simulates a few steps."""
        if isinstance(self.strategy, AccumulationOptions) and self.strategy.num_microbatches > 1:
            return self.includes_accumulation
        return type(self).step_cost is not CostModel.step_cost

    @property
    def steps_per_wait(self) -> int:
        """The number of steps after which a worker's waits repeat. Simulated step times average over such cycles.

        A worker that runs ahead of its messages takes several steps at full speed, and then waits once.
        """
        return self.strategy.steps_per_period

    @property
    def warmup_steps(self) -> int:
        """The number of initial steps that predicted and compared step times exclude.

        These are the strategy's `profiling_steps`. If a periodic strategy has neither those nor an analytical model,
        its first period is excluded, because staggered transfers may still be starting.
        """
        strategy = self.strategy
        declares_steps = type(strategy).profiling_steps is not Strategy.profiling_steps
        if declares_steps or self.is_analytical or strategy.steps_per_period == 1:
            return strategy.profiling_steps
        return strategy.steps_per_period
