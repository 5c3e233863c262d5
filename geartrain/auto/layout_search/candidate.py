"""`PlanCandidate`, a training configuration with its predicted cost."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.auto.layout_search.space import CandidateLayout
from geartrain.core.strategy import Strategy
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.strategies.model_parallel.parallel import Parallel

_ASSUMED_HOST_TO_DEVICE_MEMORY_RATIO = 2  # limits offloading on clusters that do not state their host memory

TIGHT_FIT_PENALTY = 1.15
"""A configuration that barely fits in memory may fail in practice, so it must be this much faster to be chosen."""


@dataclass(frozen=True, kw_only=True)
class PlanCandidate:
    """A complete training configuration and its predicted cost.

    Attributes:
        analytical: Prediction of the analytical model.
        layout: Parallel degrees and memory options, if the mesh search found this configuration.
        found_by: Name of the layout search that found it, such as "galvatron", if any.
        best_uniform: The best uniform layout, with which that search is compared.
        simulated: Simulated prediction, possibly with fewer ranks; None if not simulated.
        simulated_time_ratio: Ratio of simulated to analytical step time at the same number of ranks.
    """

    analytical: Prediction
    layout: CandidateLayout | None = None
    found_by: str | None = None
    best_uniform: PlanCandidate | None = None
    simulated: Prediction | None = None
    simulated_time_ratio: float = 1.0

    @property
    def strategy(self) -> Strategy:
        return self.analytical.spec.strategy

    @property
    def ranks(self) -> int:
        return self.analytical.spec.ranks

    @property
    def batch(self) -> int:
        return self.analytical.spec.batch

    @property
    def fully_simulated(self) -> bool:
        """Whether this configuration was simulated at full size, not with fewer workers or micro-batches."""
        return self.simulated is not None and self.simulated.spec == self.analytical.spec

    @property
    def most_accurate_prediction(self) -> Prediction:
        """The simulated prediction if all ranks were simulated, else the analytical one."""
        return self.simulated if self.simulated and self.fully_simulated else self.analytical

    @property
    def num_service_ranks(self) -> int:
        """Number of ranks that do not train, such as parameter servers, needed in addition to the workers."""
        return len(self.analytical.spec.service_placements)

    @property
    def step_time(self) -> float:
        """Best estimate of the seconds per step, corrected by simulation if available."""
        return self.analytical.step_time * self.simulated_time_ratio

    @property
    def time_per_sample(self) -> float:
        """Seconds per sample."""
        return self.step_time / self.batch

    @property
    def ranking_score(self) -> float:
        """The seconds per sample by which configurations are ranked, with a penalty if memory is tight."""
        return self.time_per_sample * (TIGHT_FIT_PENALTY if self.analytical.verdict == "tight" else 1)

    @property
    def activation_checkpoint(self) -> str | None:
        """The strategy's activation checkpointing mode, or None if it keeps all activations."""
        mode = self.strategy.activation_checkpoint
        return None if mode == "none" else mode

    @property
    def label(self) -> str:
        """A short name for tables: the parallel degrees of a layout, otherwise the strategy with its options."""
        strategy = self.strategy
        if self.found_by and isinstance(strategy, Parallel):
            mesh = CandidateLayout(
                ranks=self.ranks, batch=self.batch, tp=strategy.tp, cp=strategy.cp, pp=strategy.pp, ep=strategy.ep
            )
            return f"{mesh.describe_mesh()} by {self.found_by}"
        return self.layout.describe_mesh() if self.layout else str(self.strategy)


def fits_host_memory(prediction: Prediction, is_rented: bool) -> bool:
    """Return whether CPU-offloaded state fits in host memory. A rented GPU gets only its share of the host's."""
    spec = prediction.spec
    memory = prediction.peak_memory
    if memory.host_limit is None:
        return sum(memory.host.values()) <= _ASSUMED_HOST_TO_DEVICE_MEMORY_RATIO * (memory.limit or 0)
    fraction = min(1, spec.ranks / spec.cluster.nodes[0].devices_per_node) if is_rented else 1
    return sum(memory.host.values()) <= memory.host_limit * fraction
