"""The results of `geartrain.reproduce`: one paper's experiment, and the list of all recorded ones."""

from __future__ import annotations

import math
import textwrap
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from pydantic import TypeAdapter

from geartrain.common.options import Option
from geartrain.common.result import DisplayItem, Paragraph, Result, as_csv, render_result_page
from geartrain.common.table_format import build_table
from geartrain.core.trace.run_files import pretty_json
from geartrain.papers.readme import paper_folder, read_readme
from geartrain.papers.shared.estimates import PaperEstimate
from geartrain.papers.shared.findings import BarPlot, Findings, LinePlot, PaperSetting, ResultTable
from geartrain.papers.shared.measurement import MeasuredSteps, read_measurement
from geartrain.reports.charts import GRAY_PALETTE_INDEX, LineSeries, bar_chart, line_chart, stack_charts
from geartrain.reports.figure import Figure
from geartrain.reports.renderer import FigureError
from geartrain.reports.rendering import warn_about_missing_figure

RESULT_FILES = ("reproduction.json", "estimates.csv")
FIGURE_FILES = ("figure.svg", "figure.pdf")

_STUDY_RESULTS = 3  # printed without --details
_SUBTITLE_COLUMNS = 60
# A viewer's fallback font may be wider than the one that the labels were laid out with.
_PADDING = {"left": 35, "right": 35, "top": 5, "bottom": 5}


@dataclass(frozen=True, repr=False, kw_only=True)
class Reproduction(Result):
    """A paper's claim, and what its experiment found.

    Attributes:
        name: The name that `reproduce` takes.
        paper: The claim and the setting.
        findings: The numbers, the tables and the data of the figure.
        lr_scales: The best multiple of the task's learning rate, for each method of a recipe.
    """

    figure_file_names = FIGURE_FILES

    name: str
    paper: PaperSetting
    findings: Findings
    lr_scales: Mapping[str, float] = field(default_factory=dict)

    @property
    def summary(self) -> str:
        """Our number, the paper's and the baseline's, in one sentence."""
        findings = self.findings
        if findings.headline is None or findings.baseline is None:
            return f"a study, whose result is its figure ({findings.basis})."
        ours = f"ours {findings.headline.value_text} ({findings.basis})"
        baseline = f"{findings.baseline.name}: {findings.baseline.value_text}"
        return f"{ours}; paper: {findings.headline.published_text}; {baseline}."

    @property
    def when_to_use(self) -> str:
        """The paragraph of the paper's README on the jobs that the method suits, and its limits."""
        return read_readme(self.name).when_to_use

    @property
    def measured_steps(self) -> MeasuredSteps | None:
        """The recorded step times of a scale model on real processes, which `reproduce` does not repeat."""
        return read_measurement(paper_folder(self.name))

    def row(self) -> dict[str, Any]:
        """Return the paper's row in the table of all papers. A study has None in place of the numbers."""
        baseline = self.findings.baseline
        steps = self.measured_steps
        measured = _estimate_record(steps.speedup(steps.method) if steps else None)
        return {
            "name": self.name,
            "implemented": self.paper.implemented,
            "read": self.paper.based_on,
            "basis": self.findings.basis,
            **_estimate_record(self.findings.headline),
            "baseline": baseline.name if baseline else None,
            "baseline_value": baseline.value if baseline else None,
            **{f"measured_{key}": measured[key] for key in ("quantity", "value", "low", "high")},
        }

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the paper's row and its claim. `details` adds the other results, the setting and the sources."""
        paper = self.paper
        findings = self.findings
        yield Paragraph(f"{paper.short_title}: {self.summary}", "bold")
        yield Paragraph("")
        others = findings.others if details else findings.others[:_STUDY_RESULTS]
        if findings.headline and findings.baseline:
            yield Paragraph(findings.headline.name, label="Quantity")
            yield Paragraph(f"{findings.headline.text}, {findings.basis}", label="Ours")
            yield Paragraph(findings.headline.published_text, label="Paper")
            yield Paragraph(f"{findings.baseline.name}: {findings.baseline.text}", label="Baseline")
            if findings.headline.note:
                yield Paragraph(findings.headline.note, label="Note")
            if not details:
                others = []
        for estimate in others:
            yield Paragraph(_describe(estimate), label="Result")
        if steps := self.measured_steps:
            speedup = steps.speedup(steps.method)
            simulated = steps.simulated_speedup(steps.method).value_text
            line = f"{speedup.text} over {steps.baseline}, recorded for a scale model; simulator: {simulated}"
            yield Paragraph(line, label="Measured")
        yield Paragraph("")
        yield Paragraph(f"{paper.claim} Source: {paper.claim_source}.", label="Claim")
        yield Paragraph(f"We implement {paper.implemented}.", label="Code")
        yield Paragraph(paper.based_on, label="We read")
        if not details:
            return
        for table in findings.tables:
            yield Paragraph("")
            yield _display_table(table)
        yield Paragraph("")
        texts = {
            "Use": self.when_to_use,
            "Real runs": paper.real_speed,
            "Trained": paper.trained,
            "Modeled": paper.simulated,
            "Assumed": f"{paper.assumed} No time was measured on a GPU.",
            "Differs": paper.differences,
            "Checked": paper.outside_code,
            "Citation": paper.citation,
        }
        for label, text in texts.items():
            if text:
                yield Paragraph(text, label=label)

    def plot(self) -> Figure:
        """Return the experiment's figure, which notebooks show and `save` writes."""
        charts = {}
        colors: dict[str, int] = {}
        for plot in self.findings.plots:
            if isinstance(plot, BarPlot):
                charts[plot.title] = bar_chart([(name, value, name) for name, value in plot.bars.items()], plot.axis)
            else:
                charts[plot.title] = line_chart(_line_series(plot, colors), plot.x, plot.y, target=plot.target)
        chart = stack_charts(charts)
        # A figure is shared without its text, and must not pass for the paper's own or for a measurement on GPUs.
        subtitle = [f"geartrain's experiment, {self.findings.basis}; nothing ran on a GPU"]
        headline = self.findings.headline
        baseline = self.findings.baseline
        if headline and baseline:
            subtitle += textwrap.wrap(
                f"{_describe(headline)}; {baseline.name}: {baseline.value_text}", _SUBTITLE_COLUMNS
            )
        chart["title"] = {"text": self.paper.short_title, "subtitle": subtitle, "offset": 12}
        chart["padding"] = _PADDING
        return Figure(chart)

    def records(self) -> list[dict[str, Any]]:
        """Return one dictionary for each estimate."""
        return [{"paper": self.name, **_estimate_record(estimate)} for estimate in self.findings.estimates]

    def as_json(self) -> dict[str, Any]:
        """Return what `geartrain reproduce NAME --json` prints: the row, followed by everything behind it."""
        return {**self.row(), **_reproduction_adapter().dump_python(self, mode="json")}

    @classmethod
    def from_json(cls, text: str | bytes) -> Reproduction:
        """Read what `as_json` returned."""
        return _reproduction_adapter().validate_json(text)

    def files(self) -> Mapping[str, bytes]:
        return dict(zip(RESULT_FILES, (pretty_json(self.as_json()), as_csv(self.records())), strict=True))

    def figure_files(self) -> Mapping[str, bytes]:
        figure = self.plot()
        try:
            return {name: figure.encode(name) for name in FIGURE_FILES}
        except FigureError as error:
            warn_about_missing_figure(error)
            return {}

    def to_html(self) -> str:
        return render_result_page(self.paper.short_title, self.display_items(details=True))


@dataclass(frozen=True, repr=False)
class RecordedPapers(Result):
    """The results that ship with geartrain, one for each paper.

    Attributes:
        results: Sorted by name.
    """

    results: Sequence[Reproduction]

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield a table of the numbers. `details` adds each paper's whole row."""
        yield Paragraph(f"{len(self.results)} papers, with our number, the paper's and a simple baseline's.", "bold")
        yield Paragraph("")
        rows = []
        for result in self.results:
            findings = result.findings
            numbers = ["a study", "-", "-"]
            if findings.headline and findings.baseline:
                numbers = [findings.headline.value_text, findings.headline.published_text, findings.baseline.value_text]
            rows.append([result.name, *numbers, findings.basis])
            if steps := result.measured_steps:
                ours, simple = (steps.speedup(label).value_text for label in (steps.method, steps.alternative))
                rows.append(["  its scale model", ours, "", simple, "measured"])
        yield _display_table(ResultTable("", ["name", "ours", "paper", "baseline", "basis"], rows))
        yield Paragraph("")
        yield Paragraph(f"Nothing ran on a GPU. {Option('details')} says what each number measures.")
        if details:
            for result in self.results:
                yield Paragraph("")
                yield from result.display_items()

    def records(self) -> list[dict[str, Any]]:
        """Return the row of each paper."""
        return [result.row() for result in self.results]

    def as_json(self) -> list[dict[str, Any]]:
        """Return what `geartrain reproduce --list --json` prints."""
        return self.records()

    def files(self) -> Mapping[str, bytes]:
        return {"papers.json": pretty_json(self.as_json()), "papers.csv": as_csv(self.records())}

    def to_html(self) -> str:
        return render_result_page("Recorded papers", self.display_items(details=True))


def _describe(estimate: PaperEstimate) -> str:
    text = f"{estimate.name}: {estimate.text}"
    if estimate.published:
        text += f" (paper: {estimate.published})"
    return f"{text}; {estimate.note}" if estimate.note else text


def _estimate_record(estimate: PaperEstimate | None) -> dict[str, Any]:
    if estimate is None:
        return dict.fromkeys(("quantity", "value", "low", "high", "unit", "seeds", "published", "note"))
    interval = estimate.interval
    is_bounded = math.isfinite(interval.low) and math.isfinite(interval.high)
    return {
        "quantity": estimate.name,
        "value": estimate.value,
        "low": interval.low if is_bounded else None,
        "high": interval.high if is_bounded else None,
        "unit": estimate.unit,
        "seeds": estimate.seeds,
        "published": estimate.published,
        "note": estimate.note,
    }


def _display_table(table: ResultTable) -> DisplayItem:
    columns = {}
    for index, header in enumerate(table.headers):
        columns[header] = [row[index] for row in table.rows]
    labels = {table.headers[0]: columns.pop(table.headers[0])}
    return build_table(labels, columns, table.title)


def _line_series(plot: LinePlot, colors: dict[str, int]) -> list[LineSeries]:
    """Return the lines of a plot. Those whose names share the part before ", " share a color, and differ in dashes."""
    # A method keeps its color from panel to panel, for as long as the palette lasts.
    if len({*colors, *(name.partition(", ")[0] for name in plot.lines)}) > GRAY_PALETTE_INDEX:
        colors.clear()
    dashes = Counter[str]()
    series = []
    for name, points in plot.lines.items():
        family = name.partition(", ")[0]
        color = colors.setdefault(family, len(colors))
        series.append(LineSeries(name=name, points=points, color=color, dash=dashes[family]))
        dashes[family] += 1
    return series


@cache
def _reproduction_adapter() -> TypeAdapter[Reproduction]:
    """Building it takes far longer than reading a record."""
    return TypeAdapter(Reproduction)
