"""Render comparison results as a verdict, a table and notes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

from rich.table import Table

from geartrain.common.units import format_memory, format_size
from geartrain.perf.trace.table_format import build_table, choose_time_unit, format_table_time
from geartrain.report.number_format import format_metric, format_number
from geartrain.report.result import DisplayItem, Paragraph
from geartrain.run.compare.grid import ComparisonCell, ComparisonGrid
from geartrain.run.compare.grid_results import GridResults
from geartrain.run.compare.single_run import ComparisonRunResult
from geartrain.run.compare.winner_summary import describe_winner
from geartrain.run.predict.memory import rank_memory
from geartrain.training.early_stopping import LOSS_SMOOTHING_STEPS, StoppingTargets

LEGEND = (
    "Times: the slowest worker of each step, averaged over all steps but the first. Comm.: communication that compute "
    "does not hide. Sent: mean payload per worker and step. Efficiency: compute time of the whole batch on one worker "
    "/ (workers x step time). Predicted: step time by the analytical model."
)
COMPRESSION_LEGEND = (
    "Codec: time to encode and decode messages, part of compute. In flight: time with messages in flight. Hidden: the "
    "part of it that overlaps with compute. Residual: memory per worker for error feedback, by the analytical model."
)
TIME_TO_TARGET_LEGEND = (
    "Time to target: from the start of training until {targets}. A run stops at its target. "
    "Evaluation time is {charged}."
)
RESTART_LEGEND = (
    "Lost work: training time since the last checkpoint that had to be repeated. Restarts: how often training resumed "
    "from a checkpoint or with other workers."
)
INJECTED_FAULT_LEGEND = "Without events: the same run on the same cluster without its planned events."

_STEP_PHASES = {"compute": "compute", "comm.": "exposed_communication", "wait": "wait"}
_COMPRESSION_TIMES = {"codec": "codec", "in flight": "wire", "hidden": "hidden_communication"}

_Columns = dict[str, list[str]]


def comparison_table(comparison: GridResults, details: bool) -> Table:
    """Build the results table with one row per run. Failed runs are marked "failed"."""
    results = comparison.results
    labels = _run_label_columns([result.cell for result in results])
    if any(result.lost_workers for result in results):
        labels["workers"] = [f"{r.cell.ranks}, {len(r.lost_workers)} lost".removesuffix(", 0 lost") for r in results]
    values = _step_time_columns(results, details)
    has_target = bool(_describe_targets(comparison.grid.targets))
    if details or not has_target:
        values["loss"] = _format_cells((result.final_loss for result in results), format_metric)
    values[_metric_name(results)] = _format_cells((result.metric for result in results), format_metric)
    if has_target:
        times = _format_cells((result.time_to_target for result in results), format_table_time, "not reached")
        values = {"time to\ntarget": times, "steps": [str(result.steps) for result in results], **values}
    values["status"] = ["stopped" if result.error and result.mean else "-" for result in results]
    values |= _fault_columns(results, has_target)
    if details:
        values |= _throughput_columns(comparison)
    return build_table(labels, values, _table_title(comparison), [(r.cell.cluster.name, r.cell.ranks) for r in results])


def _run_label_columns(cells: Sequence[ComparisonCell]) -> _Columns:
    """Return the strategy of each run, and those of its other settings that differ between runs."""
    settings = {
        "cluster": [cell.cluster.name for cell in cells],
        "workers": [str(cell.ranks) for cell in cells],
        "seed": [str(cell.seed) for cell in cells],
    }
    return {
        "strategy": [str(cell.strategy) for cell in cells],
        **{header: column for header, column in settings.items() if len(set(column)) > 1},
        "lr\nscale": _format_cells((cell.lr_scale for cell in cells), "{:g}".format),
    }


def _step_time_columns(results: Sequence[ComparisonRunResult], details: bool) -> _Columns:
    """Return the step time and its phases: as percentages of the step or, with `details`, as times."""
    means = [result.mean for result in results]
    factor, unit = choose_time_unit(mean.step_time for mean in means if mean)

    def format_times(name: str, missing: str = "-") -> list[str]:
        return _format_cells((getattr(m, name) / factor if m else None for m in means), format_number, missing)

    columns = {f"step\n{unit}": format_times("step_time", "failed")}
    if not details:
        for header, name in _STEP_PHASES.items():
            shares = (getattr(mean, name) / mean.step_time if mean and mean.step_time else None for mean in means)
            columns[header] = _format_cells(shares, "{:.0%}".format)
        return columns
    phases = _STEP_PHASES | (_COMPRESSION_TIMES if _any_run_uses_compression(results) else {})
    columns |= {f"{header}\n{unit}": format_times(name) for header, name in phases.items()}
    predicted = (result.analytical_step_time for result in results)
    return columns | {f"predicted\nstep {unit}": _format_cells(predicted, lambda time: format_number(time / factor))}


def _throughput_columns(comparison: GridResults) -> _Columns:
    results = comparison.results
    samples = comparison.grid.samples_per_step
    throughputs = (samples(r.cell) / r.mean.step_time if r.mean and r.mean.step_time else None for r in results)
    residuals = [result.residual_memory for result in results] if _any_run_uses_compression(results) else []
    return {
        "samples/s": _format_cells(throughputs, format_number),
        "efficiency": _format_cells(map(comparison.efficiency, results), "{:.0%}".format),
        "sent": _format_cells((r.mean.bytes_sent if r.mean else None for r in results), format_size),
        "messages": _format_cells((r.mean.messages if r.mean else None for r in results), format_number),
        "residual": _format_cells(residuals, format_memory),
    }


def _fault_columns(results: Sequence[ComparisonRunResult], has_target: bool) -> _Columns:
    """Return the columns that show what faults cost each run, such as repeated work and restarts."""

    def format_faults(name: str, format_value: Callable[[float], str] = format_table_time) -> list[str]:
        return _format_cells((getattr(r.faults, name) if r.faults else None for r in results), format_value)

    baseline = "time_to_target_without_events" if has_target else "training_time_without_events"
    return {
        "training\ntime": [] if has_target else format_faults("training_time"),
        "without\nevents": format_faults(baseline),
        "lost\nwork": format_faults("lost_work"),
        "restarts": format_faults("restarts", str),
    }


def _seed_statistics_table(comparison: GridResults) -> Table:
    """Build a table of means and standard deviations over seeds, at each strategy's best learning rate."""
    seed_groups = comparison.best_lr_seed_groups

    def format_statistics(quantity: str, format_value: Callable[[float], str], missing: str = "-") -> list[str]:
        values = [seed_group.statistics(quantity) for seed_group in seed_groups]
        return [value.format(format_value) if value else missing for value in values]

    times = format_statistics("time_to_target", format_table_time, "")
    times = [time or _describe_missed_target(group.runs) for time, group in zip(times, seed_groups, strict=True)]

    has_target = bool(_describe_targets(comparison.grid.targets))
    columns = {
        "time to target": times if has_target else [],
        "step": format_statistics("step_time", format_table_time, "failed"),
        "loss": [] if has_target else format_statistics("final_loss", format_metric),
        _metric_name(comparison.results): format_statistics("metric", format_metric),
    }
    return build_table(
        _run_label_columns([seed_group.cell for seed_group in seed_groups]), columns, _table_title(comparison)
    )


def _describe_missed_target(runs: Sequence[ComparisonRunResult]) -> str:
    num_reached = sum(run.time_to_target is not None for run in runs)
    return f"only {num_reached} of {len(runs)} seeds" if num_reached else "not reached"


def _format_cells(
    values: Iterable[float | None], format_value: Callable[[float], str], missing: str = "-"
) -> list[str]:
    return [missing if value is None else format_value(value) for value in values]


def _metric_name(results: Sequence[ComparisonRunResult]) -> str:
    name = next((name for result in results for name in result.metrics), "metric")
    return "eval loss" if name == "loss" else name


def _seed_statistics_legend(grid: ComparisonGrid) -> list[str]:
    seeds = f"Mean +/- standard deviation of {len(grid.seeds)} seed(s), shown only if every seed has a value."
    scales = ", ".join(f"{scale:g}" for scale in grid.lr_scales)
    search = f"Each strategy is shown at the best of the learning-rate scales {scales}."
    return [*([seeds] if grid.seeds else []), *([search] if grid.lr_scales else [])]


def describe_winner_at_best_lr(comparison: GridResults) -> str:
    """Return a sentence that names the best strategy, judging each strategy at its best learning rate."""
    runs = [run for seed_group in comparison.best_lr_seed_groups for run in seed_group.runs]
    return describe_winner(runs, has_target=bool(_describe_targets(comparison.grid.targets)))


def comparison_display_items(comparison: GridResults, details: bool = False) -> Iterator[DisplayItem]:
    """Yield the winner of a comparison, its table and its failed runs. `details` adds columns and their definitions."""
    grid = comparison.grid
    answer, _, reasons = describe_winner_at_best_lr(comparison).partition("\n")
    yield from (Paragraph(line, "yellow") for line in out_of_memory_messages(comparison))
    yield Paragraph(answer, "bold")
    yield Paragraph(reasons and reasons + "\n")
    if grid.varies_seed_or_lr:
        yield from (_seed_statistics_table(comparison), Paragraph(""))
    if details or not grid.varies_seed_or_lr:
        yield from (comparison_table(comparison, details), Paragraph(""))
    yield from (Paragraph(line, "red") for line in failure_messages(comparison))
    yield from (Paragraph(line, "yellow") for line in (*lost_worker_messages(comparison), *grid.task_warnings))
    yield from (Paragraph(note, "dim") for note in _seed_statistics_legend(grid))
    if details:
        yield from (Paragraph(note, "dim") for note in _column_legends(comparison))


def _column_legends(comparison: GridResults) -> Iterator[str]:
    yield LEGEND
    if comparison.grid.workload is None:
        yield "No prediction: the task cannot be traced. `geartrain predict` shows why."
    if _any_run_uses_compression(comparison.results):
        yield COMPRESSION_LEGEND
    yield from stopping_target_notes(comparison.grid)
    if any(result.faults and result.cell.cluster.events for result in comparison.results):
        yield INJECTED_FAULT_LEGEND
    if any(result.faults for result in comparison.results):
        yield RESTART_LEGEND


def stopping_target_notes(grid: ComparisonGrid) -> list[str]:
    """Return footnotes on the loss or metric at which runs stop, and on whether evaluation time is counted."""
    targets = grid.targets
    if targets is None:
        return []
    virtual = grid.engine_name == "simulated"
    charged = "counted" if targets.charge_evaluation else f"not counted{'' if virtual else ': all workers pause'}"
    descriptions = _describe_targets(targets)
    if not descriptions:
        return [f"The model is evaluated every {targets.eval_interval} steps; that time is {charged}."]
    return [TIME_TO_TARGET_LEGEND.format(targets=" and ".join(descriptions), charged=charged)]


def _describe_targets(targets: StoppingTargets | None) -> list[str]:
    """Describe each loss or metric value at which training runs stop early."""
    if targets is None:
        return []
    loss = [] if targets.loss is None else [f"the mean loss of {LOSS_SMOOTHING_STEPS} steps is {targets.loss:g}"]
    metric = (
        [] if targets.metric is None else [f"the metric, every {targets.eval_interval} steps, is {targets.metric:g}"]
    )
    return loss + metric


def failure_messages(comparison: GridResults) -> list[str]:
    """Return messages for runs that failed, were interrupted or never ran."""
    cells: dict[str, list[str]] = {}  # one user error often fails many cells; report it once
    for result in comparison.results:
        if result.interrupted:
            steps = f"{result.steps} of {comparison.grid.steps} steps"
            cells.setdefault(f"stopped after {steps} ({result.error})", []).append(str(result.cell))
        elif result.error:
            cells.setdefault(result.error, []).append(str(result.cell))
    if any(result.mean for result in comparison.results):  # otherwise there is no efficiency to miss
        for name, error in comparison.baseline_errors.items():
            cells.setdefault(error, []).append(f"one worker alone on {name} (the baseline for efficiency)")
    lines = [f"{'; '.join(names)}: {error}" for error, names in cells.items()]
    missing = len(comparison.grid.cells) - len(comparison.results)
    if missing:
        lines.append(f"{missing} of {len(comparison.grid.cells)} runs did not start")
    return lines


def out_of_memory_messages(comparison: GridResults) -> list[str]:
    """Return a warning with advice if runs would not fit in the devices' memory, which simulations do not enforce."""
    shortages = []
    for seed_group in comparison.best_lr_seed_groups if comparison.grid.engine_name == "simulated" else ():
        cost = seed_group.runs[0].analytical_cost
        ranks = rank_memory(cost, seed_group.cell.placement()) if cost else ()
        if shortage := next((rank.shortage for rank in ranks if rank.shortage), None):
            needed = shortage.required
            capacity = shortage.capacity
            location = shortage.location
            shortages.append(
                f"  {seed_group.cell}: a rank needs {format_memory(needed)}, {location} has {format_memory(capacity)}"
            )
    num_runs = len(comparison.best_lr_seed_groups)
    headline = f"{len(shortages)} of {num_runs} run(s) would not fit in memory; the times ignore this."
    advice = "Try a smaller --batch or the strategy fsdp. `geartrain plan` finds what fits.\n"
    return [headline, *shortages, advice] if shortages else []


def lost_worker_messages(comparison: GridResults) -> list[str]:
    """Return a message for each worker that dropped out of a run while the others kept training."""
    return [
        f"{result.cell}: worker {worker} {reason}; the others continued without it"
        for result in comparison.results
        for worker, reason in result.lost_workers.items()
    ]


def collect_warnings(comparison: GridResults) -> list[str]:
    """Return per-run warnings, such as skipped checkpoints, followed by write errors."""
    cells_by_note = dict[tuple[str, str], list[ComparisonCell]]()  # seeds and learning rates repeat the same notes
    for result in comparison.results:
        for note in result.notes:
            cells_by_note.setdefault((str(replace(result.cell, seed=None, lr_scale=None)), note), []).append(
                result.cell
            )
    notes = [f"{cells[0] if len(cells) == 1 else setup}: {note}" for (setup, note), cells in cells_by_note.items()]
    return [*notes, *dict.fromkeys(_strategy_notes(comparison)), *comparison.write_errors]


def _strategy_notes(comparison: GridResults) -> Iterator[str]:
    """Yield the caveats that a reader needs to compare the strategies fairly."""
    grid = comparison.grid
    scales = comparison.grid.lr_scales
    for seed_group in (seed_group for seed_group in comparison.best_lr_seed_groups if seed_group.succeeded):
        strategy = seed_group.cell.strategy
        scale = seed_group.cell.lr_scale
        yield from (f"{strategy}: {note}" for note in strategy.warnings_for_task(grid.task))
        if not all(run.ran_full_sync_period for run in seed_group.runs):
            yield (
                f"{strategy}: the timed steps do not cover its period of {strategy.steps_per_period} steps, so its "
                f"step "
                f"time and traffic are not representative; train for "
                f"{grid.warmup_steps(strategy) + strategy.steps_per_period} steps or more"
            )
        if any(_only_final_model_meets_target(run, grid) for run in seed_group.runs):
            yield (
                f"{strategy}: a run met the target {_metric_name(seed_group.runs)} only after the averaging that ends "
                "training, which is not timed; raise --steps"
            )
        if len(scales) > 1 and scale in (min(scales), max(scales)):
            yield f"{strategy}: the best learning-rate scale, {scale:g}, is the lowest or highest; widen --lr-scales"


def _only_final_model_meets_target(run: ComparisonRunResult, grid: ComparisonGrid) -> bool:
    targets = grid.targets
    if targets is None or targets.metric is None or targets.loss is not None or run.metric is None:
        return False
    return run.time_to_target is None and grid.task.meets_target(next(iter(run.metrics)), run.metric, targets.metric)


def _table_title(comparison: GridResults) -> str:
    grid = comparison.grid
    clusters = ", ".join(dict.fromkeys(cluster.name for cluster in grid.clusters))
    workers = f", {grid.ranks[0]} worker(s)" if len(grid.ranks) == 1 else ""
    qualifier = "at most " if _describe_targets(grid.targets) else ""
    steps = f"{qualifier}{grid.steps} steps of {_describe_batch(grid)}"
    return f"{grid.subject} on {clusters}, {grid.engine_name}{workers}: {steps}"


def _describe_batch(grid: ComparisonGrid) -> str:
    """Describe the global batch size, or the per-worker size if the global one varies."""
    batches = {ranks: grid.global_batch_size(ranks) for ranks in grid.ranks}
    if any(grid.samples_per_step(cell) != batches[cell.ranks] for cell in grid.cells):
        return " or ".join(map(str, sorted(set(map(grid.samples_per_step, grid.cells))))) + " samples"
    if len(set(batches.values())) == 1:
        return f"{next(iter(batches.values()))} samples"
    local_sizes = {batch // ranks for ranks, batch in batches.items()}
    return (
        f"{min(local_sizes)} samples for each worker"
        if len(local_sizes) == 1
        else f"{min(batches.values())} samples and more"
    )


def _any_run_uses_compression(results: Sequence[ComparisonRunResult]) -> bool:
    """Return whether any run spent time compressing or decompressing its messages."""
    return any(result.mean is not None and result.mean.codec > 0 for result in results)
