"""Render predictions as a fixed-width table that does not depend on the terminal."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rich import box
from rich.table import Table

from geartrain.analysis.predict.memory import RankMemory, fullest_rank
from geartrain.analysis.report.result import DisplayItem, Paragraph
from geartrain.common.units import format_size

if TYPE_CHECKING:  # avoids a circular import
    from geartrain.analysis.predict.prediction import Prediction

LEGEND = """\
Step: time of the slowest worker; the time columns after it add up to it. Sent: payload per worker and step (mean).
Efficiency: throughput per worker / throughput of one worker alone. MFU: the model's FLOP/s / the devices' peak.
Memory: highest peak of any rank, and the capacity of its device; "!": does not fit."""
"""Column legend printed below the table."""

_UNITS = ((1.0, "s"), (1e-3, "ms"), (1e-6, "us"))
_STEPS_PER_PRICE = 1000
"""Number of steps that the price is shown for, since one step costs a fraction of a cent."""


def prediction_parts(predictions: Sequence[Prediction], failed: Sequence[str] = ()) -> Iterator[DisplayItem]:
    """Yield the table, one explanation per prediction, the failures and the column legend."""
    if predictions:
        yield predictions_table(predictions)
    for prediction in predictions:
        if prediction.explanation:
            yield Paragraph(f"{prediction.spec}: {prediction.explanation.sentence}")
    yield from (Paragraph(problem, "red") for problem in failed)
    notes = [note for prediction in predictions for note in prediction.notes]
    yield from (Paragraph(note, "dim") for note in dict.fromkeys([*notes, *([LEGEND] if predictions else [])]))


def predictions_table(predictions: Sequence[Prediction]) -> Table:
    """Build a table with one row per prediction, omitting columns that are all zero or unknown."""
    factor, unit = _time_unit([prediction.step_time for prediction in predictions])
    table = Table(
        title=_title(predictions), title_justify="left", title_style="bold", box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0)
    )
    columns: dict[str, list[str]] = {
        "workers": [str(prediction.spec.ranks) for prediction in predictions],
        "batch": [str(prediction.spec.batch) for prediction in predictions],
        f"step\n{unit}": [format_number(prediction.step_time / factor) for prediction in predictions],
        f"compute\n{unit}": [format_number(prediction.compute / factor) for prediction in predictions],
        f"exposed\ncomm. {unit}": [
            format_number(prediction.exposed_communication / factor) for prediction in predictions
        ],
    }
    for name in ("wait", "bubble", "codec"):
        values = [float(getattr(prediction, name)) for prediction in predictions]
        if any(values):
            columns[f"{name}\n{unit}"] = [format_number(value / factor) for value in values]
    columns["samples\nper s"] = [format_number(prediction.throughput) for prediction in predictions]
    columns["effi-\nciency"] = [f"{prediction.efficiency:.0%}" for prediction in predictions]
    columns["MFU"] = ["-" if prediction.mfu is None else f"{prediction.mfu:.1%}" for prediction in predictions]
    columns["sent per\nworker"] = [format_size(prediction.bytes_per_rank) for prediction in predictions]
    columns["memory"] = [_format_memory(prediction.memory) for prediction in predictions]
    if any(prediction.energy is not None for prediction in predictions):
        columns["energy\nJ"] = [
            "-" if prediction.energy is None else format_number(prediction.energy) for prediction in predictions
        ]
    if any(prediction.price is not None for prediction in predictions):
        costs = [
            "-" if prediction.price is None else format_number(prediction.price * _STEPS_PER_PRICE)
            for prediction in predictions
        ]
        columns[f"USD per\n{_STEPS_PER_PRICE} steps"] = costs
    _fill(table, predictions, columns)
    return table


def _fill(table: Table, predictions: Sequence[Prediction], columns: dict[str, list[str]]) -> None:
    multi_cluster = len({prediction.spec.cluster.name for prediction in predictions}) > 1
    table.add_column("strategy", max_width=32, overflow="fold")
    if multi_cluster:
        table.add_column("cluster", no_wrap=True)
    for header in columns:
        table.add_column(header, justify="right", no_wrap=True)
    rows = zip(predictions, zip(*columns.values(), strict=True), strict=True)
    grouped = len(set(map(_section_key, predictions))) < len(predictions)
    for index, (prediction, row) in enumerate(rows):
        cluster_column = [prediction.spec.cluster.name] if multi_cluster else []
        ends_section = (
            grouped
            and index + 1 < len(predictions)
            and _section_key(predictions[index + 1]) != _section_key(prediction)
        )
        table.add_row(str(prediction.spec.strategy), *cluster_column, *row, end_section=ends_section)


def _section_key(prediction: Prediction) -> tuple[str, int]:
    return prediction.spec.cluster.name, prediction.spec.ranks


def _title(predictions: Sequence[Prediction]) -> str:
    spec = predictions[0].spec
    clusters = ", ".join(dict.fromkeys(prediction.spec.cluster.name for prediction in predictions))
    return f"{spec.workload.name} on {clusters}, {predictions[0].estimator}, compute model: {spec.compute_model}"


def _format_memory(memory: Sequence[RankMemory]) -> str:
    """Format the fullest rank's memory use and capacity, such as "2.1 of 16 GB"."""
    worst = fullest_rank(memory)
    capacity = f" of {format_size(worst.limit)}" if worst.limit else ""
    return f"{format_size(worst.total)}{capacity}{'' if worst.fits else ' !'}"


def _time_unit(times: Sequence[float]) -> tuple[float, str]:
    """The unit for all times of the table, fitting the median step."""
    median = sorted(times)[len(times) // 2]
    return next((pair for pair in _UNITS if median >= pair[0]), _UNITS[-1])


def format_number(value: float) -> str:
    """Format `value` with four digits; tiny nonzero values become "<0.001"."""
    if value == 0 or value >= 1000:
        return f"{value:.0f}"
    if value < 0.001:
        return "<0.001"
    return f"{value:.{3 if value < 10 else 2 if value < 100 else 1}f}"
