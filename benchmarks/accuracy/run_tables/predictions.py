"""Prediction of the step time and memory of every row of a table of training runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from benchmarks.accuracy.run_tables.columns import CsvRow, RunSettings, unknown_columns
from benchmarks.accuracy.run_tables.row_spec import build_run_spec
from geartrain.common.errors import GeartrainError
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.progress_reporter import NullProgress, ProgressReporter
from geartrain.simulator.rank_memory import MemoryVerdict, most_memory_constrained_rank

_CACHE_FRIENDLY_ORDER = ("model", "seq", "precision", "tuning", "attention", "framework", "device", "gpus", "tp", "pp")


@dataclass(frozen=True, kw_only=True)
class RowPrediction:
    """The prediction for one row of a table of training runs.

    Attributes:
        id: The row's `id`.
        step_time: Seconds per optimizer step.
        step_time_range: Its 80 % prediction interval; None if the error is unknown.
        allocated, reserved: Highest peak bytes of any GPU, in tensors and in PyTorch's caching allocator.
        verdict: Whether the run "fits" in memory, is "tight" or "does not fit".
        assumptions: What was assumed for empty or unknown cells.
        error: Why the row cannot be predicted, in which case the numbers are meaningless; otherwise None.
    """

    id: str
    step_time: float = 0.0
    step_time_range: tuple[float, float] | None = None
    allocated: int = 0
    reserved: int = 0
    verdict: MemoryVerdict = "does not fit"
    assumptions: tuple[str, ...] = ()
    error: str | None = None

    @property
    def fits(self) -> bool:
        """Whether the run is expected to fit in memory, even if only tightly."""
        return self.verdict != "does not fit"

    def as_json(self) -> dict[str, Any]:
        """Return the row's entry in the printed JSON."""
        if self.error is not None:
            return {"id": self.id, "error": self.error}
        low, high = self.step_time_range or (None, None)
        return {
            "id": self.id,
            "step_time": self.step_time,
            "step_time_low": low,
            "step_time_high": high,
            "peak_memory": self.reserved,
            "peak_memory_allocated": self.allocated,
            "fits": self.fits,
            "verdict": self.verdict,
        }


def predict_row(row: CsvRow, **framework_options: object) -> RowPrediction:
    """Predict a training run from the configuration columns of its CSV row. An invalid row yields an `error`.

    `framework_options` override fields of the row's framework profile, as cross-validation requires.
    """
    try:
        spec, assumptions = build_run_spec(RunSettings.from_row(row))
        framework = spec.assumed_framework.with_options(**framework_options)
        prediction = predict(replace(spec, framework=framework))
    except GeartrainError as error:
        return RowPrediction(id=row["id"], error=" ".join(str(error).split()))
    assumptions += [f"the column {column} is unknown, and has no effect" for column in unknown_columns(row)]
    memory = most_memory_constrained_rank(prediction.memory)
    return RowPrediction(
        id=row["id"],
        step_time=prediction.step_time,
        step_time_range=prediction.step_time_range,
        allocated=memory.total,
        reserved=memory.reserved,
        verdict=prediction.verdict,
        assumptions=tuple(assumptions),
    )


def predict_rows(rows: Sequence[CsvRow], progress: ProgressReporter | None = None) -> list[RowPrediction]:
    """Predict all rows of a table of training runs, and return the results in the same order."""
    progress = progress or NullProgress()
    predictions = dict[int, RowPrediction]()
    for row in sort_for_cache_reuse(rows):
        progress.start(row.get("model", ""))
        predictions[id(row)] = predict_row(row)
        progress.done("")
    return [predictions[id(row)] for row in rows]


def sort_for_cache_reuse(rows: Iterable[CsvRow]) -> list[CsvRow]:
    """Order training runs so that those which share a traced model and cluster are predicted one after another."""
    return sorted(rows, key=lambda row: [row.get(column, "") for column in _CACHE_FRIENDLY_ORDER])


def summarize_assumptions(predictions: Iterable[RowPrediction]) -> list[str]:
    """Return one line for each value assumed for an empty CSV field, with the number of rows that it affects."""
    counts = Counter(assumption for prediction in predictions for assumption in prediction.assumptions)
    return [f"{count} row(s): {assumption}" for assumption, count in counts.most_common()]
