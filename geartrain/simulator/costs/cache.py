"""The cache of step costs that predictions and the layout searches share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

from geartrain.common.errors import ConfigurationError
from geartrain.core.strategy import Strategy, check_batch_size
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.memory import total_bytes
from geartrain.simulator.rank_memory import MemoryByRank, rank_memory
from geartrain.simulator.step_cost import Cost
from geartrain.simulator.workload.spec import Workload

StrategyT = TypeVar("StrategyT", bound=Strategy, covariant=True)
SimulateCostFn = Callable[[Strategy, Workload, Placement, int, ComputeModel], Cost]


@dataclass(frozen=True)
class EvaluatedStrategy(Generic[StrategyT]):
    """A strategy with all options resolved, the cost of its step, and the peak memory of each rank."""

    strategy: StrategyT
    cost: Cost
    memory: MemoryByRank

    @property
    def seconds(self) -> float:
        """The time of one step, without the overheads of the training loop that a `Prediction` adds."""
        return self.cost.step_time

    @property
    def peak_bytes(self) -> int:
        """The most bytes of tensors that any worker holds."""
        return total_bytes(self.cost.memory)

    @property
    def fits(self) -> bool:
        """Whether every rank fits in memory, even if only tightly."""
        return all(rank.fits for rank in self.memory.distinct)

    @property
    def fits_with_margin(self) -> bool:
        """Whether every rank fits in memory, and none of them tightly."""
        return all(rank.verdict == "fits" for rank in self.memory.distinct)


class CostCache:
    """Evaluates strategies for one workload and cluster, once for each number of workers and global batch size.

    Args:
        workload: Description of one training step.
        simulate: Returns the cost of a strategy without an analytical model. If None, such a strategy is an error.
    """

    def __init__(self, workload: Workload, simulate: SimulateCostFn | None = None) -> None:
        self.workload = workload
        self._simulate = simulate
        self._results: dict[tuple[Strategy, int, int], EvaluatedStrategy[Strategy] | ConfigurationError] = {}

    def evaluate(
        self, strategy: Strategy, placement: Placement, batch: int, compute_model: ComputeModel
    ) -> EvaluatedStrategy[Strategy]:
        """Resolve the options of `strategy`, and return it with its cost and memory.

        Calls that agree in the strategy, the number of workers and the batch must also agree in the other arguments.

        Raises:
            ConfigurationError: If the strategy does not suit the model, the cluster or the batch.
        """
        key = (strategy, placement.num_workers, batch)
        if key not in self._results:
            try:
                self._results[key] = self._compute(strategy, placement, batch, compute_model)
            except ConfigurationError as error:  # finding it may have taken a search or a simulation
                self._results[key] = error
        result = self._results[key]
        if isinstance(result, ConfigurationError):
            raise result
        return result

    def _compute(
        self, strategy: Strategy, placement: Placement, batch: int, compute_model: ComputeModel
    ) -> EvaluatedStrategy[Strategy]:
        resolved = resolve_with_costs(strategy, self.workload, placement, batch, compute_model)
        check_batch_size(resolved, placement.num_workers, batch)  # resolving may add data-parallel replicas
        if CostModel.of(resolved).is_analytical or self._simulate is None:
            cost = CostModel.of(resolved).step_cost(self.workload, placement, batch, compute_model)
        else:
            cost = self._simulate(resolved, self.workload, placement, batch, compute_model)
        return EvaluatedStrategy(resolved, cost, rank_memory(cost, placement, self.workload))
