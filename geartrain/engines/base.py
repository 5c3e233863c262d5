"""`Engine`: runs `main(ctx)` on every rank of a cluster and hands back the logs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Protocol, runtime_checkable

from geartrain.common.errors import ConfigurationError
from geartrain.perf.cluster.events import Kind
from geartrain.perf.cluster.placement import ServicePlace
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.trace.log import RunRecord
from geartrain.training.core.context import Context
from geartrain.training.core.strategy import OnLostWorker


@runtime_checkable
class Trains(Protocol):
    """A `main(ctx)` that says what becomes of its run when a worker is lost, as a `Training` does."""

    @property
    def on_lost_worker(self) -> OnLostWorker: ...


class Engine(ABC):
    """Runs a rank program.

    Attributes:
        name: as on the command line.
        capabilities: of "real_time", "virtual_time", "meta" (tensors without numbers), "gpu".
    """

    name: ClassVar[str]
    capabilities: ClassVar[frozenset[str]]

    @abstractmethod
    def run(
        self,
        main: Callable[[Context], Any],
        cluster: Cluster,
        *,
        workers: int,
        services: Sequence[ServicePlace] = (),
        seed: int = 0,
        meta: bool = False,
    ) -> RunRecord:
        """Run `main(ctx)` on `workers` + `len(services)` ranks.

        Raises RankFailed, DeadlockError, CollectiveMismatch; on Ctrl-C the record so far comes back with `interrupted`
        set.
        """


_REAL_EVENTS: dict[str, frozenset[Kind]] = {"real": frozenset(), "emulated": frozenset({"slows", "down", "bandwidth"})}
"""Events that engines in real time can bring about; the simulated one supports all."""


def check_events(cluster: Cluster, engine: str) -> None:
    """ConfigurationError where a cluster plans events that an engine does not honour."""
    supported = _REAL_EVENTS.get(engine)
    refused = [event for event in cluster.events if supported is not None and event.action.kind not in supported]
    if refused:
        does = " and ".join(dict.fromkeys(f'"{event.action}"' for event in refused))
        only = f" (only {', '.join(sorted(supported))})" if supported else ""
        raise ConfigurationError(
            f"cluster {cluster.name!r} has planned events ([[events]]), {does}, which engine {engine} does not "
            f"support{only}; the simulated one does.\n"
            "  use --engine simulated or `geartrain simulate`, or remove the events from the cluster file"
        )
