"""Input and output types of the planner."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.auto.layout_search.request import LayoutRequest
from geartrain.core.splits import candidate_batch_sizes
from geartrain.core.task.kind import TaskKind
from geartrain.planning.settings import with_fused_loss
from geartrain.simulator.cluster.spec import Cluster


@dataclass(frozen=True, kw_only=True)
class NodeSelection:
    """The part of a user's cluster that a request is for.

    Attributes:
        cluster: The whole cluster.
        max_workers: The most workers that the user allows.
        first_node: The node of the first worker. Unless it is 0, the request's own cluster has only this node.
    """

    cluster: Cluster
    max_workers: int
    first_node: int = 0


@dataclass(frozen=True, kw_only=True)
class PlanRequest(LayoutRequest):
    """The workload, cluster and constraints to plan for. See `LayoutRequest` for further arguments.

    Args:
        ranks: Maximum number of workers, excluding service ranks. With `gpu`, all are used, unless that misses
            `min_efficiency`.
        task_kind: The kind of the task that `workload` describes, whose own strategies are then tried too.
        batch: Global batch size; None lets the planner choose.
        local_batch_sizes: The batch sizes per worker from which it then chooses, in increasing order.
        min_efficiency: Minimum scaling efficiency. Fewer workers are used if necessary.
        num_simulated: Number of top candidates to check by simulation.
        layouts_only: Leave out strategies other than layouts and registered searches, such as parameter servers.
        uniform_only: Skip the slower searches for per-layer plans and rank placements, such as OSDP and DT-FM.
        num_alternatives: How many device meshes besides the best one to list. Each costs some more predictions.
        may_fuse_loss, may_use_8bit_optimizer: Whether the search may turn these on if memory is short.
        selection: Where the workers are in the user's cluster. None for rented GPUs.
    """

    ranks: int
    task_kind: TaskKind | None = None
    batch: int | None = None
    local_batch_sizes: tuple[int, ...] = tuple(candidate_batch_sizes())
    min_efficiency: float = 0.0
    num_simulated: int = 3
    layouts_only: bool = False
    uniform_only: bool = False
    num_alternatives: int = 3
    may_fuse_loss: bool = False
    may_use_8bit_optimizer: bool = False
    selection: NodeSelection | None = None

    @property
    def skips_first_node(self) -> bool:
        """Whether `cluster` is a later node of the user's cluster, which a number of workers cannot select."""
        return self.selection is not None and self.selection.first_node > 0

    def with_fused_loss(self) -> PlanRequest:
        """Return the request with a fused loss, or unchanged if the search may not turn that on."""
        if not (self.may_fuse_loss and self.framework):
            return self
        return replace(self, framework=with_fused_loss(self.workload, self.framework), may_fuse_loss=False)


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

    @property
    def nodes(self) -> range:
        """The indices of the nodes that the best configuration occupies, in the user's cluster."""
        first = self.request.selection.first_node if self.request.selection else 0
        return range(first, first + self.best.analytical.spec.placement().num_nodes)
