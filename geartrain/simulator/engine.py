"""The `Engine` interface, which runs a function on every rank of a cluster and returns the ranks' logs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.core.context import Context
from geartrain.core.services import ServicePlacement, default_nodes
from geartrain.core.trace.rank_log import RunRecord
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.cluster.injected_faults import FaultKind
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster, ClusterSubset

if TYPE_CHECKING:
    from geartrain.runtime.real.engine import RealEngine
    from geartrain.runtime.real.launched import LaunchedEngine


class Engine(ABC):
    """Base class for engines that run a function on every rank of a cluster.

    Attributes:
        name: Name on the command line.
    """

    name: ClassVar[str]

    @abstractmethod
    def run(
        self,
        main: Callable[[Context], Any],
        cluster: Cluster,
        *,
        workers: int,
        services: Sequence[ServicePlacement] = (),
        seed: int = 0,
        meta: bool = False,
    ) -> RunRecord:
        """Run `main(ctx)` on every worker and non-training rank, such as a parameter server, and return their logs.

        Raises RankFailed, DeadlockError, CollectiveMismatch; on Ctrl-C the record so far comes back with `interrupted`
        set.
        """


class RealEngineAdapter(Engine):
    """Gives a real engine the `Engine` interface. The cluster determines only which ranks share a node.

    Under a launcher, the nodes are the real machines instead.

    Example:
        record = RealEngineAdapter(RealEngine()).run(main, load_cluster("dgx-a100"), workers=2)
    """

    name: ClassVar[str] = "real"

    def __init__(self, engine: RealEngine | LaunchedEngine) -> None:
        self._engine = engine

    def run(
        self,
        main: Callable[[Context], Any],
        cluster: Cluster,
        *,
        workers: int,
        services: Sequence[ServicePlacement] = (),
        seed: int = 0,
        meta: bool = False,
    ) -> RunRecord:
        from geartrain.runtime.real.engine import RealEngine  # simulations do not need its imports

        if meta:
            raise ConfigurationError(
                "the real engine needs real tensors and cannot run with meta=True; use the simulated engine for that"
            )
        check_faults_supported(cluster, self.name)
        placement = Placement(cluster, workers, services)
        ranks = cluster.worker_ranks if isinstance(cluster, ClusterSubset) else None
        if isinstance(self._engine, RealEngine) and not _has_default_nodes(placement, ranks):
            nodes = placement.nodes
            return self._engine.run(main, workers=workers, services=services, seed=seed, nodes=nodes, ranks=ranks)
        return self._engine.run(main, workers=workers, services=services, seed=seed, ranks=ranks)


def _has_default_nodes(placement: Placement, ranks: tuple[int, ...] | None) -> bool:
    if placement.cluster.name != LOCAL_CLUSTER_NAME:
        return False
    return placement.nodes == (ranks or default_nodes(placement.num_workers, placement.services))


_SUPPORTED_FAULTS_BY_ENGINE: dict[str, frozenset[FaultKind]] = {
    "real": frozenset(),
    "emulated": frozenset({"slows", "down", "bandwidth"}),
}
"""Fault kinds that each real-time engine can inject. The simulated engine supports all."""


def check_faults_supported(cluster: Cluster, engine: str) -> None:
    """Raise `ConfigurationError` if the cluster schedules faults that `engine` cannot inject."""
    supported = _SUPPORTED_FAULTS_BY_ENGINE.get(engine)
    unsupported = [event for event in cluster.events if supported is not None and event.action.kind not in supported]
    if unsupported:
        actions = " and ".join(dict.fromkeys(f'"{event.action}"' for event in unsupported))
        hint = f" (only {', '.join(sorted(supported))})" if supported else ""
        raise ConfigurationError(
            "cluster {!r} has injected faults ([[events]]), {}, "
            "which engine {} does not support{}; the simulated one does.\n"
            "  use {}, or remove the events from the cluster file",
            cluster.name,
            actions,
            engine,
            hint,
            Option("engine", "simulated"),
        )
