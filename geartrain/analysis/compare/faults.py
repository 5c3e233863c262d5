"""What planned events have cost a run: beside it, the same one runs on the same cluster without them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any

from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.trace.log import RunRecord


@dataclass(frozen=True, kw_only=True)
class Faults:
    """Seconds; None where a run did not come so far.

    Attributes:
        training_time: from the begin of the first step to the end of the last one.
        training_time_without_events, time_to_target_without_events: of the run without them.
        lost_work: training that was done again after a restart.
        restarts: how often training went on with other workers, or from a checkpoint.
    """

    training_time: float | None = None
    training_time_without_events: float | None = None
    time_to_target_without_events: float | None = None
    lost_work: float = 0.0
    restarts: int = 0

    @property
    def as_json(self) -> dict[str, Any]:
        return asdict(self)


FAULT_KEYS = tuple(Faults.__dataclass_fields__)


def without_events(cluster: Cluster) -> Cluster:
    """The same cluster on which nothing goes wrong."""
    return cluster.model_copy(update={"events": ()})


def faults_of(record: RunRecord | None, undisturbed: RunRecord | None, told: Callable[..., Any]) -> Faults:
    """What events have cost.

    Args:
        record: of the run that met them.
        undisturbed: of the run that did not.
        told: (record, key) -> what its first worker has handed back.
    """
    restarts = record.restarts if record else []
    return Faults(
        training_time=_training_time(record),
        training_time_without_events=_training_time(undisturbed),
        time_to_target_without_events=told(undisturbed, "time_to_target"),
        lost_work=sum(restart.lost_work for restart in restarts),
        restarts=len(restarts),
    )


def _training_time(record: RunRecord | None) -> float | None:
    steps = [mark for log in record.logs if log.role == "worker" for mark in log.steps] if record else []
    ended = [mark.end for mark in steps if mark.end >= mark.begin]
    return max(ended) - min(mark.begin for mark in steps) if ended else None
