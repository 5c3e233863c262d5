"""The tables that `compare` prints, and the definitions of their columns."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter

from rich.table import Table

from geartrain.common.metric_names import TRAINING_SET_LOSS
from geartrain.common.number_format import format_metric, format_metrics, format_number
from geartrain.common.table_format import build_table, choose_time_unit, format_table_time
from geartrain.common.units import format_memory, format_size
from geartrain.compare.grid import Grid
from geartrain.core.results.run_result import RunResult, RunSetup, main_metric_name
from geartrain.reports.entries import Entry, Quantity, describe_time_to_target

LEGEND = (
    "Times: the mean step of the slowest worker, after the warm-up. Comm.: communication that compute "
    "does not hide. Sent: mean payload per worker and step. Efficiency: step time of the whole batch on one worker "
    "/ (workers x step time). Predicted: step time by the analytical model."
)
COMPRESSION_LEGEND = (
    "Codec: time to encode and decode messages, part of compute. In flight: time with messages in flight. Hidden: the "
    "part of it that overlaps with compute. Residual: memory per worker for error feedback, by the analytical model."
)
INJECTED_FAULT_LEGEND = "Without events: the same run on the same cluster without its planned events."

# The attribute of `Timing` for each heading.
_STEP_PHASES = {"compute": "compute", "comm.": "exposed_communication", "wait": "wait"}
_COMPRESSION_TIMES = {"codec": "codec", "in flight": "communication", "hidden": "hidden_communication"}

_Columns = dict[str, list[str]]
"""The cells by heading. `build_table` leaves out a column in which all are "-"."""


def runs_table(grid: Grid, results: Sequence[RunResult], details: bool) -> Table:
    """Build the table with one row per run."""
    labels = _label_columns(grid, results)
    if any(result.nodes.lost_workers for result in results):
        labels["workers"] = [_describe_workers(result) for result in results]

    has_target = grid.options.has_target
    values: _Columns = {}
    if has_target:
        values["time to\ntarget"] = [describe_time_to_target([result]) for result in results]
        values["steps"] = [_describe_steps(result) for result in results]
    values |= _step_time_columns(results, details)
    if details or not has_target:
        values["train\nloss"] = _column(results, "final_loss", format_metric)
    if grid.options.target_loss is not None:
        values[_loss_heading(results)] = _column(results, "quality.evaluation_loss", format_metric)
    values[_metric_heading(results)] = _column(results, "quality.metric", format_metric)
    values["status"] = [
        "stopped" if result.error and result.timing.step_time is not None else "-" for result in results
    ]
    values |= _fault_columns(results, has_target)
    if details:
        values |= _throughput_columns(results)
    sections = [(result.setup.cluster, result.setup.workers if "workers" in labels else 0) for result in results]
    return build_table(labels, values, _title(grid), sections)


def _column(
    results: Sequence[RunResult], attribute: str, format_value: Callable[[float], str], missing: str = "-"
) -> list[str]:
    """Return the cells of `attribute`, which is a dotted name such as "timing.step_time"."""
    values = [attrgetter(attribute)(result) for result in results]
    return [missing if value is None else format_value(value) for value in values]


def _masked(cells: Sequence[str], shown: Sequence[bool]) -> list[str]:
    return [cell if is_shown else "-" for cell, is_shown in zip(cells, shown, strict=True)]


def _describe_steps(result: RunResult) -> str:
    """Return the steps to the target, or those that the run trained if it missed the target."""
    if result.quality.steps_to_target is None:
        return str(result.steps)
    return f"{result.quality.steps_to_target:.0f}"


def _describe_workers(result: RunResult) -> str:
    if result.nodes.lost_workers:
        return f"{result.setup.workers}, {len(result.nodes.lost_workers)} lost"
    return str(result.setup.workers)


def _label_columns(grid: Grid, results: Sequence[RunResult], *, with_seed: bool = True) -> _Columns:
    """Return the strategy of each run, and those of its other settings that differ between runs."""
    columns = {"strategy": [result.setup.strategy for result in results]}
    settings = ("cluster", "workers", "batch", "seed") if with_seed else ("cluster", "workers", "batch")
    for name in settings:
        differs = len({getattr(result.setup, name) for result in results if not result.setup.is_trial}) > 1
        is_chosen = name == "batch" and (grid.run_lr_scales or any(result.setup.batch_varies for result in results))
        if differs or is_chosen:
            columns[name] = _column(results, f"setup.{name}", str)
    if any(result.setup.lr_scale is not None for result in results):
        columns["lr\nscale"] = _column(results, "setup.lr_scale", "{:g}".format, missing="1")
    return columns


def _step_time_columns(results: Sequence[RunResult], details: bool) -> _Columns:
    """Return the step time and its phases: as percentages of the step or, with `details`, as times."""
    factor, unit = choose_time_unit(
        result.timing.step_time for result in results if result.timing.step_time is not None
    )

    def in_unit(seconds: float) -> str:
        return format_number(seconds / factor)

    columns = {f"step\n{unit}": _column(results, "timing.step_time", in_unit, "failed")}
    predicted = {f"predicted\nstep {unit}": _column(results, "timing.analytical_step_time", in_unit)}
    if not details:
        if any((result.setup.engine, result.setup.cluster) == ("real", "pool") for result in results):
            columns |= predicted
        for heading, attribute in _STEP_PHASES.items():
            columns[heading] = [_share_of_step(result, attribute) for result in results]
        return columns
    phases = dict(_STEP_PHASES)
    if _any_run_compresses(results):
        phases |= _COMPRESSION_TIMES
    timed = [result.timing.step_time is not None for result in results]
    for heading, attribute in phases.items():
        columns[f"{heading}\n{unit}"] = _masked(_column(results, f"timing.{attribute}", in_unit), timed)
    return columns | predicted


def _share_of_step(result: RunResult, attribute: str) -> str:
    if not result.timing.step_time:
        return "-"
    return f"{getattr(result.timing, attribute) / result.timing.step_time:.0%}"


def _throughput_columns(results: Sequence[RunResult]) -> _Columns:
    timed = [result.timing.step_time is not None for result in results]
    columns = {
        "samples/s": _column(results, "throughput", format_number),
        "efficiency": _column(results, "efficiency", "{:.0%}".format),
        "sent": _masked(_column(results, "traffic.bytes_sent_per_rank", format_size), timed),
        "messages": _masked(_column(results, "traffic.messages", format_number), timed),
    }
    if _any_run_compresses(results):
        columns["residual"] = _column(results, "memory.residual", format_memory)
    return columns


def _fault_columns(results: Sequence[RunResult], has_target: bool) -> _Columns:
    """Return the columns that compare the time of each run with and without injected faults."""
    columns = {}
    if has_target:
        columns["without\nevents"] = _column(results, "timing.time_to_target_without_events", format_table_time)
    else:
        # A run that a fault has ended early must not look fast.
        finished = [result.error is None for result in results]
        columns["training\ntime"] = _masked(_column(results, "timing.training_time", format_table_time), finished)
        columns["without\nevents"] = _column(results, "timing.training_time_without_events", format_table_time)
    faulty = [result.setup.injects_faults for result in results]
    return {heading: _masked(cells, faulty) for heading, cells in columns.items()}


def entries_table(grid: Grid, entries: Sequence[Entry]) -> Table:
    """Build the table of means and standard deviations over seeds, with one row per entry."""

    def column(quantity: Quantity, format_value: Callable[[float], str], missing: str = "-") -> list[str]:
        values = [entry.statistics(quantity) for entry in entries]
        return [value.format(format_value) if value else missing for value in values]

    runs = [entry.runs[0] for entry in entries]
    columns = {}
    if grid.options.has_target:
        columns["time to target"] = [describe_time_to_target(entry.runs) for entry in entries]
    columns["step"] = column("step_time", format_table_time, "failed")
    columns["comm."] = [_share_of_step(entry.mean_run(), "exposed_communication") for entry in entries]
    if not grid.options.has_target:
        columns["train\nloss"] = column("final_loss", format_metric)
    if not all(entry.statistics("time_to_target") for entry in entries):  # otherwise all are about at the target
        if grid.options.target_loss is not None:
            columns[_loss_heading(runs)] = column("evaluation_loss", format_metric)
        columns[_metric_heading(runs)] = column("metric", format_metric)
    sections = [run.setup.cluster for run in runs]
    return build_table(_label_columns(grid, runs, with_seed=False), columns, _title(grid), sections)


def _metric_heading(results: Sequence[RunResult]) -> str:
    name = main_metric_name(results)
    return _loss_heading(results) if name in ("loss", TRAINING_SET_LOSS) else name


def _loss_heading(results: Sequence[RunResult]) -> str:
    if any(TRAINING_SET_LOSS in result.quality.metrics for result in results):
        return "training\nset loss"
    return "eval loss"


def _any_run_compresses(results: Sequence[RunResult]) -> bool:
    return any(result.timing.codec > 0 for result in results)


def _compared_setups(grid: Grid) -> list[RunSetup]:
    return [setup for setup in grid.setups.values() if not setup.is_trial]


def _title(grid: Grid) -> str:
    setups = _compared_setups(grid)
    clusters = ", ".join(dict.fromkeys(setup.cluster for setup in setups))
    title = f"{setups[0].task} on {clusters}, {setups[0].engine}"
    if len({setup.workers for setup in setups}) == 1:
        title += f", {setups[0].workers} worker(s)"
    limit = "at most " if grid.options.has_target else ""
    steps = max(setup.max_steps for setup in setups)
    sizes = " or ".join(map(str, sorted({setup.samples_per_step for setup in setups})))
    return f"{title}: {limit}{steps} step(s) of {sizes} samples"


# --- legends ---


def entries_legend(grid: Grid) -> list[str]:
    """Return the explanation of `entries_table`, or nothing if the comparison has none."""
    lines = []
    if len(grid.seeds) > 1:
        lines.append(f"Mean +/- standard deviation of {len(grid.seeds)} seeds.")
    tuned = []
    if grid.tunes_batch:
        tuned.append("batch size")
    if grid.lr_scales:
        tuned.append("multiple of the learning rate")
    if tuned:
        lines.append(f"Each strategy is shown at its best {' and '.join(tuned)}.")
    return lines


def equal_time_legend(grid: Grid) -> list[str]:
    """Return which strategies got more than the comparison's steps, or nothing if none did."""
    steps = grid.options.steps
    extended = dict.fromkeys(setup.strategy for setup in _compared_setups(grid) if setup.max_steps > steps)
    if not extended:
        return []
    return [f"For equal time, {', '.join(extended)} continued beyond {steps} steps; the limit is {grid.most_steps}."]


def column_legends(grid: Grid, results: Sequence[RunResult]) -> list[str]:
    """Return the definitions of the columns that `runs_table` has with details, and the strategies' own metrics."""
    lines = [LEGEND]
    if grid.traced is None:
        lines.append("No prediction: the task cannot be traced. `geartrain predict` shows why.")
    if _any_run_compresses(results):
        lines.append(COMPRESSION_LEGEND)
    for result in results:
        if result.quality.strategy_metrics:
            lines.append(
                f"Last logged by {result.setup.description}: {format_metrics(result.quality.last_strategy_metrics)}."
            )
    if grid.options.has_target:
        counted = "counted" if grid.options.count_evaluation else "not counted"
        lines.append(f"Time to target: interpolated between two evaluations. Evaluation time is {counted}.")
    if any(result.setup.injects_faults for result in results):
        lines.append(INJECTED_FAULT_LEGEND)
    return lines
