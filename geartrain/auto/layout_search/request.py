"""`LayoutRequest`, the input of the layout search."""

from __future__ import annotations

from dataclasses import dataclass, field

from geartrain.auto.layout_search.space import LayoutSearchSpace
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.core.optim.optimizer_scope import optimizer_needs_unsharded_tensors
from geartrain.core.strategy import Strategy
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.graph.framework_profiles import FrameworkProfile, load_framework
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.workload.spec import Workload


@dataclass(frozen=True, kw_only=True)
class LayoutRequest:
    """The workload, the cluster and the layouts that a search may choose from.

    Args:
        workload: Description of one training step.
        cluster: Cluster to train on.
        compute_model: Estimates device compute times.
        framework: Training framework whose kernels are assumed; None means geartrain's eager PyTorch.
        layout_space: The parallel layouts to choose from.
        prunes: False predicts every layout that the search tries. Tests compare the results of both.
        limits_unknown_host_memory: Whether offloading must fit in a typical host if the cluster states no host memory.
        must_surely_fit: Whether the whole range of a layout's memory must fit, and not just its estimate.
    """

    workload: Workload
    cluster: Cluster
    compute_model: ComputeModel = DEFAULT_COMPUTE
    framework: FrameworkSpec | None = None
    layout_space: LayoutSearchSpace = field(default_factory=LayoutSearchSpace)
    prunes: bool = True
    limits_unknown_host_memory: bool = True
    must_surely_fit: bool = False

    @property
    def framework_profile(self) -> FrameworkProfile:
        return load_framework(self.framework or EAGER)

    @property
    def optimizer_allows_tensor_sharding(self) -> bool:
        """False if geartrain's trainer would refuse to shard the workload's optimizer within a tensor."""
        return not (
            self.framework_profile.is_eager and optimizer_needs_unsharded_tensors(self.workload.recipe.optimizer)
        )

    @property
    def optimizer_gathers_shards(self) -> bool:
        """Whether geartrain's trainer would run the optimizer on gathered shards, in the layouts that allow that."""
        return not self.optimizer_allows_tensor_sharding and self.workload.recipe.optimizer == "muon"

    def run_spec(self, strategy: Strategy, ranks: int, batch: int) -> RunSpec:
        """Build the `RunSpec` of one candidate configuration."""
        return RunSpec(
            workload=self.workload,
            cluster=self.cluster,
            strategy=strategy,
            ranks=ranks,
            batch=batch,
            compute_model=self.compute_model,
            framework=self.framework,
        )
