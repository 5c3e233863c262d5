"""The results of a grid as one table of fixed width, the same in every terminal and in a file."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rich import box
from rich.console import Console
from rich.table import Table

from geartrain.analysis.compare.cell import Result
from geartrain.analysis.compare.grid import Grid
from geartrain.analysis.report.answer import Line, Part, print_parts
from geartrain.common.units import format_size
from geartrain.training.early_stopping import SMOOTHED, Targets

if TYPE_CHECKING:  # a comparison shows itself by what stands here
    from geartrain.analysis.compare.runner import Comparison

STRATEGY_WIDTH = 32
"""Columns that a strategy's text may take before it is folded."""

NOTE = """\
Times: the slowest worker of each step, averaged over all steps but the first. Sent: payload per worker and step (mean).
Efficiency: compute time of the whole batch on one worker / (workers x step time).
Analytic step: time by formula, from the cluster's data sheet or, if compute was measured, from that measurement."""
"""What the columns mean, to be printed below the table."""

CODEC_NOTE = """\
Codec: time to encode and decode messages, part of compute. Comm.: time with messages in flight. Hidden: the part of it
that overlaps with compute. Residual: memory per worker for error feedback, by the analytical model."""
"""What is added where some method compresses."""

TARGET_NOTE = """\
Time to target: from the start of training until {targets}; "-": not reached. A run stops
at its target. Evaluation time is {charged}."""

FAULT_NOTE = """\
Lost work: training time since the last checkpoint that had to be repeated. Restarts: how often training resumed from a
checkpoint or with other workers."""
"""What is added where workers went or came."""

EVENT_NOTE = "Without events: the same run on the same cluster without its planned events."
"""What is added where a cluster has planned events."""

_UNITS = ((1.0, "s"), (1e-3, "ms"), (1e-6, "us"))


def comparison_table(comparison: Comparison) -> Table:
    """One row per cell; a cell that failed says so, its message stands below the table."""
    results = comparison.results
    factor, unit = _unit(results)
    table = Table(
        title=_title(comparison), title_justify="left", title_style="bold", box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0)
    )
    several = len({result.cell.cluster.name for result in results}) > 1
    table.add_column("strategy", max_width=STRATEGY_WIDTH, overflow="fold")
    if several:
        table.add_column("cluster", no_wrap=True)
    metric = next((name for result in results for name in result.metrics), "metric")
    times_to_target = [result.time_to_target for result in results if result.time_to_target is not None]
    target_unit = _unit_of(times_to_target)
    coding = _codes(results)
    target = [f"time to\ntarget {target_unit[1]}"] if _asked(comparison.grid.targets) else []
    planned = any(result.cell.cluster.events for result in results)
    faults = planned or any(result.faults for result in results)
    if faults and not target:
        target_unit = _unit_of([r.faults.training_time for r in results if r.faults and r.faults.training_time])
    for header in (
        "workers",
        f"step\n{unit}",
        f"compute\n{unit}",
        f"exposed\ncomm. {unit}",
        f"wait\n{unit}",
        *([f"codec\n{unit}", f"comm.\n{unit}", f"hidden\n{unit}", "residual"] if coding else []),
        "samples\nper s",
        "effi-\nciency",
        "sent per\nworker",
        "messages",
        "final\nloss",
        metric,
        *target,
        *(_fault_headers(target_unit[1], bool(target), planned) if faults else []),
        f"analytic\nstep {unit}",
        "differ-\nence",
    ):
        table.add_column(header, justify="right", no_wrap=True)
    for i, result in enumerate(results):
        ends = i + 1 < len(results) and _block(results[i + 1]) != _block(result)
        where = [result.cell.cluster.name] if several else []
        values = _values(comparison, result, factor)
        if coding:
            values[5:5] = _coding(result, factor)
        if target:
            time = result.time_to_target
            values.insert(-2, "-" if time is None else _number(time / target_unit[0]))
        if faults:
            values[-2:-2] = _fault_values(result, target_unit[0], bool(target), planned)
        table.add_row(str(result.cell.strategy), *where, *values, end_section=ends)
    return table


def _fault_headers(unit: str, has_target: bool, planned: bool) -> list[str]:
    with_events = [] if has_target else [f"training\ntime {unit}"]
    without_events = [f"without\nevents {unit}"] if planned else []
    return [*with_events, *without_events, f"lost\nwork {unit}", "re-\nstarts"]


def _fault_values(result: Result, factor: float, has_target: bool, planned: bool) -> list[str]:
    """What events or failures have cost, for the columns after the time to the target."""
    faults = result.faults
    if faults is None:
        return ["-"] * len(_fault_headers("", has_target, planned))
    without = faults.time_to_target_without_events if has_target else faults.training_time_without_events
    times = [*([] if has_target else [faults.training_time]), *([without] if planned else []), faults.lost_work]
    shown = ["-" if time is None else _number(time / factor) for time in times]
    return [*shown, str(faults.restarts)]


def print_comparison(console: Console, comparison: Comparison) -> None:
    """Print the table, the failures and what the columns mean, never narrower than the table needs."""
    print_parts(console, comparison_parts(comparison))


def comparison_parts(comparison: Comparison) -> Iterator[Part]:
    """The table, the failures and what the columns mean."""
    yield comparison_table(comparison)
    yield from (Line(line, "red") for line in failures(comparison))
    yield from (Line(line, "yellow") for line in losses(comparison))
    notes = [NOTE, *([CODEC_NOTE] if _codes(comparison.results) else []), *target_notes(comparison.grid)]
    faults = [result for result in comparison.results if result.faults]
    notes += [EVENT_NOTE] if any(result.cell.cluster.events for result in faults) else []
    notes += [FAULT_NOTE] if faults else []
    yield from (Line(note, "dim") for note in notes)


def target_notes(grid: Grid) -> list[str]:
    """What the targets mean and what evaluating cost, where there are targets or evaluations."""
    targets = grid.targets
    if targets is None:
        return []
    virtual = grid.engine_name == "simulated"
    charged = "counted" if targets.charge_evaluation else f"not counted{'' if virtual else ': all workers pause'}"
    asked = _asked(targets)
    if not asked:
        return [f"The model is evaluated every {targets.every} steps; that time is {charged}."]
    return [TARGET_NOTE.format(targets=" and ".join(asked), charged=charged)]


def _asked(targets: Targets | None) -> list[str]:
    """The targets in words."""
    if targets is None:
        return []
    loss = [] if targets.loss is None else [f"the mean loss of {SMOOTHED} steps is {targets.loss:g}"]
    metric = [] if targets.metric is None else [f"the metric, every {targets.every} steps, is {targets.metric:g}"]
    return loss + metric


def failures(comparison: Comparison) -> list[str]:
    """A message for every cell that failed or was cut short, and for those that never ran."""
    cells: dict[str, list[str]] = {}  # one mistake of the user's often fails many cells: told once
    for result in comparison.results:
        if result.interrupted:
            steps = f"{result.steps} of {comparison.grid.steps} steps"
            cells.setdefault(f"stopped after {steps} ({result.error})", []).append(str(result.cell))
        elif result.error:
            cells.setdefault(result.error, []).append(str(result.cell))
    lines = [f"{'; '.join(names)}: {error}" for error, names in cells.items()]
    missing = len(comparison.grid.cells) - len(comparison.results)
    if missing:
        lines.append(f"{missing} of {len(comparison.grid.cells)} cells did not run")
    return lines


def losses(comparison: Comparison) -> list[str]:
    """A message for every worker that a run went on without."""
    return [
        f"{result.cell}: worker {worker} {how}; the others continued without it"
        for result in comparison.results
        for worker, how in result.lost.items()
    ]


def remarks(comparison: Comparison) -> list[str]:
    """What else a reader must know of cells, like a checkpoint that was passed over, and what could not be written."""
    notes = [f"{result.cell}: {note}" for result in comparison.results for note in result.notes]
    return [*notes, *comparison.unwritten]


def _title(comparison: Comparison) -> str:
    grid = comparison.grid
    clusters = ", ".join(dict.fromkeys(cluster.name for cluster in grid.clusters))
    clock = "virtual time" if grid.engine_name == "simulated" else "measured"
    most = "at most " if _asked(grid.targets) else ""
    steps = f"{most}{grid.steps} steps of {_batch(grid)}"
    return f"{grid.subject} on {clusters}, {grid.engine_name} ({clock}): {steps}"


def _batch(grid: Grid) -> str:
    """The samples of a step, where they differ those of each worker."""
    batches = {ranks: grid.batch_of(ranks) for ranks in grid.ranks}
    if len(set(batches.values())) == 1:
        return f"{next(iter(batches.values()))} samples"
    each = {batch // ranks for ranks, batch in batches.items()}
    return f"{min(each)} samples for each worker" if len(each) == 1 else f"{min(batches.values())} samples and more"


def _codes(results: Sequence[Result]) -> bool:
    """Whether some cell encodes what it sends."""
    return any(result.mean is not None and result.mean.codec > 0 for result in results)


def _block(result: Result) -> tuple[str, int]:
    return result.cell.cluster.name, result.cell.ranks


def _unit(results: Sequence[Result]) -> tuple[float, str]:
    """The unit for all times of the table, fitting the median step."""
    times = sorted(result.mean.step_time for result in results if result.mean)
    return _unit_of(times or sorted(result.closed_form_time for result in results if result.closed_form_time))


def _unit_of(times: Sequence[float]) -> tuple[float, str]:
    times = sorted(times)
    middle = times[len(times) // 2] if times else 1.0
    return next((pair for pair in _UNITS if middle >= pair[0]), _UNITS[-1])


def _values(comparison: Comparison, result: Result, factor: float) -> list[str]:
    mean, form, cell = result.mean, result.closed_form_time, result.cell
    closed = "-" if form is None else _number(form / factor)
    workers = f"{cell.ranks}, {len(result.lost)} lost" if result.lost else str(cell.ranks)
    if mean is None:
        return [workers, "failed", *["-"] * 10, closed, "-"]
    efficiency = comparison.efficiency(result)
    return [
        workers,
        _number(mean.step_time / factor),
        _number(mean.compute / factor),
        _number(mean.exposed_communication / factor),
        _number(mean.wait / factor),
        _number(comparison.grid.batch_of(cell.ranks) / mean.step_time) if mean.step_time else "-",
        "-" if efficiency is None else f"{efficiency:.0%}",
        format_size(mean.bytes_sent),
        _number(mean.messages),
        _quality(result.final_loss),
        _quality(result.metric),
        closed,
        _percent(mean.step_time / form - 1) if form else "-",
    ]


def _coding(result: Result, factor: float) -> list[str]:
    """What compression costs and what is left on the wire, for the columns after `wait`."""
    mean, residual = result.mean, result.residual_memory
    times = (mean.codec, mean.wire, mean.hidden_communication) if mean else (None,) * 3
    return [
        *("-" if time is None else _number(time / factor) for time in times),
        "-" if residual is None else format_size(residual),
    ]


def _number(value: float) -> str:
    """Counts as they are; else four digits, and what would show as zero but is not is told as less than it."""
    if isinstance(value, int) or value == 0:
        return f"{value:.0f}"
    if value >= 1000:
        return f"{value:.0f}"
    if value < 0.001:
        return "<0.001"
    decimals = 3 if value < 10 else 2 if value < 100 else 1
    return f"{value:.{decimals}f}"


def _quality(value: float | None) -> str:
    """A loss or a metric."""
    if value is None:
        return "-"
    return f"{value:.4f}" if abs(value) < 1e4 else f"{value:.3g}"


def _percent(share: float) -> str:
    text = f"{share:+.1%}"
    return "0.0%" if float(text[:-1]) == 0 else text
