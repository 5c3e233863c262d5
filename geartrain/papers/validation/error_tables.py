"""The tables of `geartrain reproduce --runs`: predictions against measured GPU training runs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict

from geartrain.papers.validation.report_section import TableValue, ValidationSection
from geartrain.planning.run_tables.columns import CsvRow
from geartrain.planning.run_tables.predictions import RowPrediction, summarize_assumptions
from geartrain.planning.run_tables.scores import ALL_SOURCES, AccuracyScores, accuracy_by_data_source

_TIME_COLUMNS = {
    "runs": "predicted",
    "bias [%]": "bias",
    "median [%]": "median_error",
    "p90 [%]": "p90_error",
    "40 % MFU [%]": "baseline_median_error",
    "regret [%]": "regret",
    "rule [%]": "rule_of_thumb_regret",
}
_MEMORY_COLUMNS = {
    "ran and fit [%]": "ran_and_fit",
    "OOM detected [%]": "oom_detected",
    "median error [%]": "memory_error",
}
_TIME_LEGEND = """\
Bias: median of predicted / measured - 1. Median, p90: of its absolute value.
40 % MFU: median error of assuming that utilization. Regret: time lost by the
predicted best layout. Rule: by the least recomputation and model parallelism."""


def build_accuracy_tables(rows: Sequence[CsvRow], predictions: Sequence[RowPrediction]) -> dict[str, ValidationSection]:
    """Score predictions against measured runs, and return a table each for step time and memory."""
    scores = accuracy_by_data_source(rows, predictions)
    time_misses = list(_missed_step_time_targets(scores))
    time_misses += [f"run {item.id} is not predicted: {item.error}: MISSED" for item in predictions if item.error]
    memory_misses = list(_missed_memory_targets(scores))
    step_time = ValidationSection(
        title="Step time against measured runs",
        columns=["source", *_TIME_COLUMNS],
        rows=_score_table_rows(scores, _TIME_COLUMNS),
        notes=[_TIME_LEGEND, *summarize_assumptions(predictions), *time_misses],
        missed=len(time_misses),
        unsigned=True,
        details={
            "scores": {source: asdict(score) for source, score in scores.items()},
            "predictions": [prediction.as_json() for prediction in predictions],
        },
    )
    memory = ValidationSection(
        title="Memory against measured runs",
        columns=["source", *_MEMORY_COLUMNS],
        rows=_score_table_rows(scores, _MEMORY_COLUMNS),
        notes=memory_misses,
        missed=len(memory_misses),
        unsigned=True,
    )
    return {"step_time": step_time, "memory": memory}


def _score_table_rows(scores: Mapping[str, AccuracyScores], columns: Mapping[str, str]) -> list[list[TableValue]]:
    return [[source, *(getattr(score, name) for name in columns.values())] for source, score in scores.items()]


def _missed_step_time_targets(scores: Mapping[str, AccuracyScores]) -> Iterator[str]:
    for source, score in scores.items():
        yield from _describe_missed_target(f"{source}: median step-time error", score.median_error, 0.10)
    yield from _describe_missed_target("90th percentile of the step-time error", scores[ALL_SOURCES].p90_error, 0.25)
    yield from _describe_missed_target("time lost by the chosen layout", scores[ALL_SOURCES].regret, 0.04)


def _missed_memory_targets(scores: Mapping[str, AccuracyScores]) -> Iterator[str]:
    for source, score in scores.items():
        if score.ran_and_fit is not None:
            yield from _describe_missed_target(f"{source}: completed runs said not to fit", 1 - score.ran_and_fit, 0.05)
    overall = scores[ALL_SOURCES]
    if overall.oom_detected is not None:
        yield from _describe_missed_target("out-of-memory runs said to fit", 1 - overall.oom_detected, 0.10)
    yield from _describe_missed_target("median memory error", overall.memory_error, 0.08)


def _describe_missed_target(label: str, fraction: float | None, target: float) -> Iterator[str]:
    if fraction is not None and round(fraction, 9) > target:
        yield f"{label} {fraction:.1%}, target {target:.0%}: MISSED"
