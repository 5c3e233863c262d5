"""Input and output types of the planner."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from geartrain.planning.settings import with_fused_loss
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.graph.framework_profiles import FrameworkProfile, load_framework
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.training.core.framework import EAGER, FrameworkSpec
from geartrain.training.core.optimizer_scope import optimizer_needs_unsharded_tensors
from geartrain.training.core.strategy import Strategy
from geartrain.training.shares import candidate_batch_sizes
from geartrain.training.task.kind import TaskKind
from geartrain.tuning.layout_search.space import CandidateLayout, LayoutSearchSpace

TIGHT_FIT_PENALTY = 1.15
"""A configuration that barely fits in memory may fail in practice, so it must be this much faster to be chosen."""


@dataclass(frozen=True, kw_only=True)
class PlanRequest:
    """The workload, cluster and constraints to plan for.

    Args:
        workload: Description of one training step.
        cluster: Cluster to train on.
        ranks: Maximum number of workers, excluding service ranks.
        task_kind: The kind of the task that `workload` describes, whose own strategies are then tried too.
        batch: Global batch size; None lets the planner choose.
        local_batch_sizes: The batch sizes per worker from which it then chooses, in increasing order.
        compute_model: Estimates device compute times.
        min_efficiency: Minimum scaling efficiency. Fewer workers are used if necessary.
        num_simulated: Number of top candidates to check by simulation.
        framework: Training framework whose kernels are assumed; None means geartrain's eager PyTorch.
        layout_space: The parallel layouts to choose from.
        layouts_only: Leave out strategies other than layouts and registered searches, such as parameter servers.
        uniform_only: Skip the slower searches for per-layer plans and rank placements, such as OSDP and DT-FM.
        gpu: The device preset, if `cluster` is a typical cluster of rented GPUs. All `ranks` are then used, unless
            that misses `min_efficiency`.
        num_alternatives: How many device meshes besides the best one to list. Each costs some more predictions.
        may_fuse_loss, may_use_8bit_optimizer: Whether the search may turn these on if memory is short.
        prunes: False predicts every layout that the search tries, and runs the per-layer searches even where they
            are not expected to win. That is for tests and benchmarks.
    """

    workload: Workload
    cluster: Cluster
    ranks: int
    task_kind: TaskKind | None = None
    batch: int | None = None
    local_batch_sizes: tuple[int, ...] = tuple(candidate_batch_sizes())
    compute_model: ComputeModel = DEFAULT_COMPUTE
    min_efficiency: float = 0.0
    num_simulated: int = 3
    framework: FrameworkSpec | None = None
    layout_space: LayoutSearchSpace = field(default_factory=LayoutSearchSpace)
    layouts_only: bool = False
    uniform_only: bool = False
    gpu: str | None = None
    num_alternatives: int = 3
    may_fuse_loss: bool = False
    may_use_8bit_optimizer: bool = False
    prunes: bool = True

    def with_fused_loss(self) -> PlanRequest:
        """Return the request with a fused loss, or unchanged if the search may not turn that on."""
        if not (self.may_fuse_loss and self.framework):
            return self
        return replace(self, framework=with_fused_loss(self.workload, self.framework), may_fuse_loss=False)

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


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The best training configuration found, with its alternatives and the reasoning.

    Attributes:
        runners_up: Best candidate of each other strategy and device mesh, best first.
        faster_inexact_candidates: Strategies that are faster per sample but change convergence by an unknown amount.
        rejected: (candidate, reason) for each excluded candidate.
        notes: Explanations of the batch size, worker count and server count, and caveats.
        skipped_searches: The per-layer searches, such as "galvatron", that were left out to save time; see `notes`.
        with_alternatives: If the request asked for no alternatives, returns the plan with the default number. It reuses
            the predictions and bounds of this search.
    """

    request: PlanRequest
    best: PlanCandidate
    runners_up: tuple[PlanCandidate, ...] = ()
    faster_inexact_candidates: tuple[PlanCandidate, ...] = ()
    rejected: tuple[tuple[str, str], ...] = ()
    notes: tuple[str, ...] = ()
    skipped_searches: tuple[str, ...] = ()
    with_alternatives: Callable[[], Plan] | None = field(default=None, compare=False, repr=False)
