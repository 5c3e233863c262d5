"""The report's table of all runs: the main columns, and a second, collapsed table with the other columns."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from geartrain.common.number_format import format_throughput
from geartrain.common.table_format import format_table_time
from geartrain.common.terminal_text import expand_plural_markers
from geartrain.common.units import format_memory, format_size
from geartrain.core.results.run_result import RunResult, main_metric_name
from geartrain.reports.charts import BEST_RUN_LABEL_PREFIX
from geartrain.reports.entries import describe_time_to_target
from geartrain.reports.glossary import COLUMN_DEFINITIONS
from geartrain.reports.verdict import Verdict
from geartrain.reports.views import CellView, RowView, TableView

_Column = tuple[str, Callable[[RunResult], str | None]]
"""A column heading, and a function that returns a run's formatted value or None if it has none."""

_MAX_EXPANDED_ROWS = 12

_ENGINE_AND_CLUSTER_COLUMNS: tuple[_Column, ...] = (
    ("engine", lambda run: run.setup.engine or None),
    ("cluster", lambda run: run.setup.cluster or None),
)
_COMPRESSION_COLUMNS: tuple[_Column, ...] = (
    ("codec", lambda run: _format_step_phase_time(run.timing.codec, run)),
    ("in flight", lambda run: _format_step_phase_time(run.timing.communication, run)),
    ("hidden comm.", lambda run: _format_step_phase_time(run.timing.hidden_communication, run)),
    ("residual memory", lambda run: _format_optional(run.memory.residual, format_memory)),
)
_DETAIL_TABLE_COLUMNS: tuple[_Column, ...] = (
    ("samples per\u00a0s", lambda run: _format_optional(run.throughput, format_throughput)),
    ("messages", lambda run: f"{run.traffic.messages:.4g}" if run.has_phases else None),
    ("analytical model", lambda run: _format_optional(run.timing.analytical_step_time, format_table_time)),
    ("difference", lambda run: _format_optional(run.timing.analytical_model_error, "{:+z.1%}".format)),
)


@dataclass(frozen=True)
class RunsTableView:
    """Content of the report's "All runs" section.

    Attributes:
        main: Table of the most important columns.
        extra: Table of the other columns.
        failures: Names of the failed runs, by error message.
        definitions: Definition of each column, by heading.
    """

    main: TableView
    extra: TableView
    failures: Mapping[str, Sequence[str]]
    definitions: Mapping[str, str]

    @property
    def starts_collapsed(self) -> bool:
        """Whether the main table is too long to be expanded by default."""
        return len(self.main.rows) > _MAX_EXPANDED_ROWS


def in_verdict_order(runs: Sequence[RunResult], verdicts: Sequence[Verdict]) -> list[RunResult]:
    """Order `runs` by verdict: the ranked ones, then those with the most workers. Other learning rates come last."""
    ordered: list[RunResult] = []
    for verdict in verdicts:
        others = sorted(verdict.trained_entries, key=lambda entry: (not entry.succeeded, -entry.workers))
        for entry in [*verdict.ranking, *others]:
            ordered += entry.runs
    first_appearances = {id(run): run for run in [*ordered, *runs]}
    return list(first_appearances.values())


def build_runs_table(runs: Sequence[RunResult], verdicts: Sequence[Verdict]) -> RunsTableView:
    """Return the report's tables with one row per run, in the order of `verdicts`. A winner's runs have a star."""
    ordered = in_verdict_order(runs, verdicts)
    best: list[RunResult] = []
    for verdict in verdicts:
        if verdict.outcome == "winner":
            best += verdict.ranking[0].runs
    main, extra = _select_columns(runs)
    failures: dict[str, list[str]] = {}
    for run in runs:
        if run.error:
            failures.setdefault(run.error, []).append(expand_plural_markers(run.setup.description))
    definitions = {name: COLUMN_DEFINITIONS[name] for name, _ in main + extra if name in COLUMN_DEFINITIONS}
    return RunsTableView(_build_table(main, ordered, best), _build_table(extra, ordered, best), failures, definitions)


def _select_columns(runs: Sequence[RunResult]) -> tuple[list[_Column], list[_Column]]:
    """Choose the columns of the report's two tables of runs: (key results, collapsed details).

    The first column of both, the strategy name, is not included.
    """
    varying = [(name, getter) for name, getter in _ENGINE_AND_CLUSTER_COLUMNS if len(set(map(getter, runs))) > 1]
    constant = [column for column in _ENGINE_AND_CLUSTER_COLUMNS if column not in varying]
    identifying: list[_Column] = [*varying, ("workers", lambda run: str(run.setup.workers))]
    metric_name = main_metric_name(runs)
    main: list[_Column] = [
        ("step time", lambda run: _format_optional(run.timing.step_time, format_table_time)),
        ("compute", lambda run: _format_step_phase_time(run.timing.compute, run)),
        ("exposed comm.", lambda run: _format_step_phase_time(run.timing.exposed_communication, run)),
        ("wait", lambda run: _format_step_phase_time(run.timing.wait, run)),
        ("efficiency", lambda run: _format_optional(run.efficiency, "{:.1%}".format)),
        ("sent per worker", lambda run: format_size(run.traffic.bytes_sent_per_rank) if run.has_phases else None),
        ("final loss", lambda run: _format_optional(run.final_loss, "{:#.3g}".format)),
        (metric_name, lambda run: _format_optional(run.quality.metric, "{:#.3g}".format)),
        ("time to target", lambda run: describe_time_to_target([run]) if run.setup.has_target else None),
    ]
    compression = _COMPRESSION_COLUMNS if any(run.timing.codec for run in runs) else ()
    return identifying + main, [*identifying, *compression, *_DETAIL_TABLE_COLUMNS, *constant]


def _build_table(columns: Sequence[_Column], runs: Sequence[RunResult], best: Sequence[RunResult]) -> TableView:
    """Return an HTML table of `runs`, omitting columns that have no values."""
    filled = [(name, getter) for name, getter in columns if any(map(getter, runs))]
    classes = {name: None if name in dict(_ENGINE_AND_CLUSTER_COLUMNS) else "numeric" for name, _ in filled}
    headers = [
        CellView("strategy"),
        *(CellView(name, classes[name], COLUMN_DEFINITIONS.get(name)) for name, _ in filled),
    ]
    rows = []
    for run in runs:
        is_best = any(run is other for other in best)
        label = run.setup.label
        css_class = "failed" if run.error else None
        if is_best:
            label = BEST_RUN_LABEL_PREFIX + label
            css_class = "best"
        cells = [CellView(label)]
        cells += [CellView(getter(run) or "–", classes[name]) for name, getter in filled]
        rows.append(RowView(cells, css_class))
    return TableView(headers, rows)


def _format_optional(value: float | None, formatter: Callable[[float], str]) -> str | None:
    return None if value is None else formatter(value)


def _format_step_phase_time(seconds: float, run: RunResult) -> str | None:
    return format_table_time(seconds) if run.has_phases else None
