"""Predictions for a layout search, with the reason for each rejected configuration."""

from __future__ import annotations

from dataclasses import replace

from geartrain.auto.layout_search.bounds import LayoutBounds
from geartrain.auto.layout_search.request import LayoutRequest
from geartrain.auto.layout_search.space import CandidateLayout
from geartrain.common.errors import ConfigurationError
from geartrain.core.strategy import Strategy
from geartrain.simulator.costs.cache import CostCache
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.simulated_cost import simulate_step_cost
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.preset import ParallelPreset


class LayoutPredictor:
    """Builds the `Prediction` of each training configuration that a search tries, or records why there is none.

    Args:
        request: What is searched.

    Attributes:
        costs: The step costs so far, which further predictions reuse.
        rejected: Rejection reason by candidate.
    """

    def __init__(self, request: LayoutRequest) -> None:
        self.request = request
        self.costs = CostCache(request.workload, simulate_step_cost)
        self.rejected: dict[str, str] = {}
        self._bounds: dict[CandidateLayout, LayoutBounds | None] = {}

    def _record_rejection(self, candidate: object, reason: str) -> None:
        """Record why the search excludes a training configuration, unless it already has a reason."""
        self.rejected.setdefault(str(candidate), reason)

    def _gathers_for_update(self, strategy: Strategy, ranks: int) -> bool:
        """Return whether the optimizer would gather the shards of `strategy`, which the prediction leaves out."""
        if not self.request.optimizer_gathers_shards:
            return False
        if isinstance(strategy, ParallelPreset):
            strategy = strategy.parallel(ranks)
        if not isinstance(strategy, Parallel) or strategy.replicate is not None:
            return False
        return strategy.layout(ranks).can_gather_for_update

    def _suits_optimizer(self, strategy: Strategy, ranks: int) -> bool:
        if self.request.optimizer_allows_tensor_sharding or not _shards_within_tensors(strategy, ranks):
            return True
        return self._gathers_for_update(strategy, ranks)

    def bounds(self, layout: CandidateLayout) -> LayoutBounds | None:
        """Return lower bounds on the predictions of a layout, or None if it has to be predicted in any case."""
        if not self.request.prunes:
            return None
        key = replace(layout, num_microbatches=1, pipeline_rounds=1)
        if key not in self._bounds:
            try:
                self._bounds[key] = LayoutBounds(self.request, layout)
            except ConfigurationError:  # the prediction records the reason
                self._bounds[key] = None
        return self._bounds[key]

    def predict_layout(self, layout: CandidateLayout) -> Prediction | None:
        """Return the predicted step cost of a layout, or None if it is invalid."""
        strategy: Strategy = layout.to_parallel_strategy()
        if self.request.cluster.server_link is not None:  # an elastic job accepts whole replicas only as `ddp`
            strategy = layout.to_preset_strategy()
        return self(strategy, layout.ranks, layout.batch)

    def __call__(self, strategy: Strategy, ranks: int, batch: int) -> Prediction | None:
        """Return the predicted step cost, or None if the configuration is invalid."""
        try:
            if not self._suits_optimizer(strategy, ranks):
                self._record_rejection(
                    strategy, f"it splits tensors, which {self.request.workload.recipe.optimizer} updates whole"
                )
                return None
            return predict(self.request.run_spec(strategy, ranks, batch).with_explicit_stages(), self.costs)
        except ConfigurationError as error:
            self._record_rejection(strategy, str(error).splitlines()[0])
            return None


def _shards_within_tensors(strategy: Strategy, ranks: int) -> bool:
    if isinstance(strategy, ParallelPreset):
        strategy = strategy.parallel(ranks)
    if isinstance(strategy, Parallel):
        return any(plan.optim_shard or plan.tensor or plan.expert for plan in strategy.layout(ranks).plans)
    return strategy.optimizer_split_granularity == "element"
