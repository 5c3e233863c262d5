"""`Prediction`: a step-time breakdown with throughput, MFU, memory, energy and price."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Literal

from geartrain.analysis.predict.explanation import Explanation
from geartrain.analysis.predict.memory import RankMemory, fullest_rank
from geartrain.analysis.predict.run_spec import RunSpec
from geartrain.analysis.predict.table import prediction_parts
from geartrain.analysis.report.result import DisplayItem, Result, as_csv, render_result_page
from geartrain.perf.trace.files import pretty_json

Estimator = Literal["analytical model", "simulated"]

_RECORD_FIELDS = (
    "step_time",
    "compute",
    "exposed_communication",
    "wait",
    "bubble",
    "codec",
    "hidden_communication",
    "bytes_per_rank",
    "messages_per_rank",
    "throughput",
    "efficiency",
    "mfu",
    "fits",
    "energy",
    "price",
)
"""Attributes that `records()` copies unchanged."""


@dataclass(frozen=True, kw_only=True, repr=False)
class Prediction(Result):
    """The predicted cost of one training step on the slowest worker, in SI units.

    Attributes:
        spec: The run that was predicted.
        estimator: Whether the analytical model or a simulation was used.
        step_time: Seconds per step; the sum of the next five attributes.
        compute: Time the device computes.
        exposed_communication: Time blocked while data is in flight.
        wait: Time blocked waiting for other ranks.
        bubble: Idle time caused by the pipeline schedule.
        codec: Time spent encoding and decoding messages.
        hidden_communication: Communication time overlapped with compute.
        bytes_per_rank, messages_per_rank: Mean traffic sent per worker.
        max_bytes_sent: Bytes sent by the busiest rank, including service ranks.
        memory: Peak memory of each rank.
        fits: Whether all ranks fit in memory.
        throughput: Total samples per second.
        mfu: Model FLOPs utilization; None if the cluster gives no peak for the workload's dtype.
        efficiency: Per-worker throughput relative to a single worker with the same local batch size.
        energy: Joules per step; None if the cluster gives no power draw.
        price: USD per step; None if the cluster gives no price.
        notes: Caveats.
        explanation: Bottleneck and possible improvements; None unless requested.
    """

    spec: RunSpec
    estimator: Estimator
    step_time: float
    compute: float
    exposed_communication: float
    wait: float
    bubble: float
    codec: float
    hidden_communication: float
    bytes_per_rank: float
    messages_per_rank: float
    max_bytes_sent: float
    memory: tuple[RankMemory, ...]
    fits: bool
    throughput: float
    mfu: float | None
    efficiency: float
    energy: float | None
    price: float | None
    notes: tuple[str, ...] = ()
    explanation: Explanation | None = None

    def display_items(self) -> Iterator[DisplayItem]:
        """Yield a one-row table, the bottleneck and the column legend."""
        return prediction_parts([self])

    def records(self) -> list[dict[str, Any]]:
        """Return a list of one dict. `memory` and `memory_limit` refer to the fullest rank."""
        spec, worst = self.spec, fullest_rank(self.memory)
        return [
            {
                "workload": spec.workload.name,
                "strategy": str(spec.strategy),
                "cluster": spec.cluster.name,
                "workers": spec.ranks,
                "batch": spec.batch,
                "estimator": self.estimator,
                **{name: getattr(self, name) for name in _RECORD_FIELDS},
                "memory": worst.total,
                "memory_limit": worst.limit,
                "bound": self.explanation.bound if self.explanation else None,
            }
        ]

    def files(self) -> Mapping[str, bytes]:
        return {"prediction.json": pretty_json(self.as_json()), "prediction.csv": as_csv(self.records())}

    def to_html(self) -> str:
        return render_result_page(f"Prediction: {self.spec}", self.display_items())

    def as_json(self) -> dict[str, Any]:
        """Return the entry that `geartrain predict --json` prints, without the explanation."""
        spec = self.spec
        return {
            "workload": spec.workload.name,
            "strategy": str(spec.strategy),
            "cluster": spec.cluster.name,
            "ranks": spec.ranks,
            "batch": spec.batch,
            "compute_model": str(spec.compute_model),
            "estimator": self.estimator,
            "step_time": self.step_time,
            "compute": self.compute,
            "exposed_communication": self.exposed_communication,
            "wait": self.wait,
            "bubble": self.bubble,
            "codec": self.codec,
            "hidden_communication": self.hidden_communication,
            "bytes_sent_per_rank": self.bytes_per_rank,
            "messages_per_rank": self.messages_per_rank,
            "busiest_rank_sends": self.max_bytes_sent,
            "throughput": self.throughput,
            "efficiency": self.efficiency,
            "mfu": self.mfu,
            "memory": list(_group_identical_ranks(self.memory)),
            "fits": self.fits,
            "energy": self.energy,
            "price": self.price,
            "notes": list(self.notes),
        }


def _group_identical_ranks(memory: Iterable[RankMemory]) -> Iterable[dict[str, Any]]:
    """Merge consecutive ranks with identical memory use and limits into one entry with a count."""
    last: dict[str, Any] | None = None
    for usage in memory:
        entry = asdict(usage)
        if last is not None and all(
            last[key] == entry[key] for key in ("role", "kinds", "limit", "host", "host_limit")
        ):
            last["count"] += 1
            continue
        if last is not None:
            yield last
        last = {**entry, "count": 1}
    if last is not None:
        yield last
