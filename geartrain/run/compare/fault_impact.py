"""Measure the cost of injected faults against the same run without them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any

from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.trace.rank_log import RunRecord


@dataclass(frozen=True, kw_only=True)
class FaultImpact:
    """The cost of faults to a run. Times are in seconds, or None if the run did not get that far.

    Attributes:
        training_time: Time from the start of the first step to the end of the last.
        training_time_without_events, time_to_target_without_events: Times of the fault-free run.
        lost_work: Training time repeated after restarts.
        restarts: Number of times training resumed with other workers or from a checkpoint.
    """

    training_time: float | None = None
    training_time_without_events: float | None = None
    time_to_target_without_events: float | None = None
    lost_work: float = 0.0
    restarts: int = 0

    @property
    def as_json(self) -> dict[str, Any]:
        return asdict(self)


FAULT_IMPACT_FIELDS = tuple(FaultImpact.__dataclass_fields__)


def cluster_without_faults(cluster: Cluster) -> Cluster:
    """Return a copy of `cluster` without injected faults."""
    return cluster.model_copy(update={"events": ()})


def measure_fault_impact(
    record: RunRecord | None, baseline: RunRecord | None, get_result: Callable[..., Any]
) -> FaultImpact:
    """Compare a run that had faults with its fault-free baseline.

    Args:
        record: The run with faults.
        baseline: The run without faults.
        get_result: Maps (record, key) to the value returned by the first worker.
    """
    restarts = record.restarts if record else []
    return FaultImpact(
        training_time=_training_time(record),
        training_time_without_events=_training_time(baseline),
        time_to_target_without_events=get_result(baseline, "time_to_target"),
        lost_work=sum(restart.lost_work for restart in restarts),
        restarts=len(restarts),
    )


def _training_time(record: RunRecord | None) -> float | None:
    steps = [mark for log in record.logs if log.role == "worker" for mark in log.steps] if record else []
    ended = [mark.end for mark in steps if mark.end >= mark.begin]
    return max(ended) - min(mark.begin for mark in steps) if ended else None
