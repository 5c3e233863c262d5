"""`Question`: a training run that has not been made, of which the step is asked."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.distributed.cost_terms import deal, shares
from geartrain.perf.cluster.placement import Placement, ServicePlace
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.strategy import Strategy, check_samples


@dataclass(frozen=True, kw_only=True)
class Question:
    """What does a step of this run take?

    Args:
        workload: the shape of one step.
        cluster: the machines.
        strategy: how workers train together.
        ranks: workers; services come on top.
        batch: global, in samples.
        model: prices what devices compute.
    """

    workload: Workload
    cluster: Cluster
    strategy: Strategy
    ranks: int
    batch: int
    model: ComputeModel = ROOFLINE

    @property
    def services(self) -> tuple[ServicePlace, ...]:
        """The services that the strategy wants beside the workers."""
        return tuple(self.strategy.roles(self.ranks).services)

    def place(self) -> Placement:
        """Where everyone lives; PlacementError when they do not fit, TaskError when some worker has no sample."""
        if self.ranks >= 1:
            check_samples(self.strategy, self.ranks, self.batch)
        place = Placement(self.cluster, self.ranks, self.services)
        return deal(place, self.workload, self.batch, self.model)

    @property
    def shares(self) -> str:
        """How many samples each worker gets, in words."""
        dealt = shares(self.place(), self.batch, self.strategy.data_shard)
        least, most = min(dealt), max(dealt)
        if most - least < 2:  # equal, as far as the batch can be divided
            return f"{self.batch // self.ranks} sample(s)"
        return f"{least} to {most} sample(s)"

    def __str__(self) -> str:
        return f"{self.strategy} on {self.cluster.name} with {self.ranks} worker(s)"
