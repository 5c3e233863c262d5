"""The results of `geartrain.reproduce`: one paper's experiment, and the list of recorded verdicts."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, get_args

from pydantic import TypeAdapter

from geartrain.common.result import DisplayItem, Paragraph, Result, as_csv, render_result_page
from geartrain.common.table_format import build_table
from geartrain.core.trace.run_files import pretty_json
from geartrain.papers.readme import Fidelity, read_readme
from geartrain.papers.shared.checks import UNQUANTIFIED_GAIN, ClaimCheck, Effect
from geartrain.papers.shared.findings import BarPlot, Findings, LinePlot, PaperSetting, ResultTable
from geartrain.reports.charts import GRAY_PALETTE_INDEX, LineSeries, bar_chart, line_chart, stack_charts
from geartrain.reports.figure import Figure
from geartrain.reports.renderer import FigureError
from geartrain.reports.rendering import warn_about_missing_figure

RESULT_FILES = ("reproduction.json", "checks.csv")
FIGURE_FILES = ("figure.svg", "figure.pdf")

_CHECK_COLUMNS = ("name", "part", "published", "measured", "effect", "reason", "value", "seeds")
_SUBTITLE_COLUMNS = 60
# A viewer's fallback font may be wider than the one that the labels were laid out with.
_PADDING = {"left": 35, "right": 35, "top": 5, "bottom": 5}
_LABELS: dict[Effect, str] = {
    "seen": "Seen",
    "larger than published": "Larger",
    "inconclusive": "Undecided",
    "smaller than published": "Smaller",
    "not seen": "Not seen",
    "not testable here": "Untested",
}


@dataclass(frozen=True, repr=False, kw_only=True)
class Reproduction(Result):
    """A paper's claim, and what its experiment found.

    Attributes:
        name: The name that `reproduce` takes.
        paper: The claim and the setting.
        findings: The checks, the tables and the data of the figure.
        lr_scales: The best multiple of the task's learning rate, for each method of a recipe.
    """

    figure_file_names = FIGURE_FILES

    name: str
    paper: PaperSetting
    findings: Findings
    lr_scales: Mapping[str, float] = field(default_factory=dict)

    @property
    def fidelity(self) -> Fidelity:
        """Is our code the authors' method? "matches outside code", "follows the paper's text" or "our reading"."""
        return read_readme(self.name).fidelity

    @property
    def outside_code(self) -> str | None:
        """Whose code ours matches, and which part of it. None unless the fidelity is "matches outside code"."""
        return read_readme(self.name).outside_code

    @property
    def fidelity_with_part(self) -> str:
        """The fidelity and how far a match goes, like "matches outside code: partitioner only"."""
        part = read_readme(self.name).matching_part
        return f"{self.fidelity}: {part}" if part else self.fidelity

    @property
    def fidelity_summary(self) -> str:
        """The fidelity, with the code that was matched or else the sources that we read."""
        if self.outside_code:
            return f"Matches outside code: {self.outside_code}."
        sources = self.paper.based_on
        return f"{self.fidelity.capitalize()}, based on {sources[0].lower()}{sources[1:]}"

    @property
    def effect(self) -> Effect:
        """The verdict on the headline claim, including the quality that it promises.

        One of "seen", "larger than published", "smaller than published", "not seen", "inconclusive" and
        "not testable here".
        """
        return self.findings.weakest_check.effect

    @property
    def weakest_parts(self) -> list[str]:
        """The parts of the claim that have this effect, such as "accuracy". Empty if the whole claim is seen."""
        if self.effect == "seen":
            return []
        parts = [check.part for check in self.findings.checks if check.part and check.effect == self.effect]
        return list(dict.fromkeys(parts))

    @property
    def effect_with_parts(self) -> str:
        """The effect and the parts that it is due to, like "not seen: accuracy"."""
        if not self.weakest_parts:
            return self.effect
        return f"{self.effect}: {', '.join(self.weakest_parts)}"

    @property
    def effect_with_scope(self) -> str:
        """The effect and what it rests on, like "Effect seen (our setting, modeled times)"."""
        scope = []
        if self.paper.guessed_setting:
            scope.append("our setting")
        if self.paper.simulated:
            scope.append("modeled times")
        if self.paper.trained:
            scope.append("small task")
        if self.effect == "not testable here":
            scope.clear()
        if not scope:
            return f"Effect {self.effect_with_parts}"
        return f"Effect {self.effect_with_parts} ({', '.join(scope)})"

    @property
    def headline(self) -> str:
        """The effect and the fidelity."""
        return f"{self.paper.short_title}: {self.effect_with_scope}. Fidelity: {self.fidelity}."

    @property
    def when_to_use(self) -> str:
        """The paragraph of the paper's README on the jobs that the method suits, and its limits."""
        return read_readme(self.name).when_to_use

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield both answers and the headline's checks. `details` adds other results, the setting and the sources."""
        paper = self.paper
        yield Paragraph(self.headline, "bold")
        yield Paragraph("")
        yield Paragraph(f"{paper.claim} Source: {paper.claim_source}.", label="Claim")
        for check in self.findings.claimed_checks:
            yield Paragraph(_describe_check(check), label=_LABELS[check.effect])
        yield Paragraph(self.when_to_use, label="Use")
        if paper.real_speed:
            yield Paragraph(paper.real_speed, label="Measured")
        if not details:
            return
        for check in self.findings.checks:
            if check.part is None:
                yield Paragraph(f"{_describe_check(check)}. {check.effect.capitalize()}.", label="Also")
        yield Paragraph(self.fidelity_summary, label="Fidelity")
        for table in self.findings.tables:
            yield Paragraph("")
            yield _display_table(table)
        if self.findings.today is not None:
            yield Paragraph("")
            yield _display_table(self.findings.today.as_table())
        yield Paragraph("")
        yield Paragraph(paper.trained or "Nothing.", label="Trained")
        yield Paragraph(paper.simulated or "Nothing.", label="Simulated")
        yield Paragraph(f"{paper.assumed} No time was measured on a GPU.", label="Assumed")
        if self.outside_code:
            yield Paragraph(paper.based_on, label="Based on")
        yield Paragraph(paper.citation, label="Paper")
        yield Paragraph(paper.differences, label="Differs")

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
        subtitle = textwrap.wrap(self.headline.removeprefix(f"{self.paper.short_title}: "), _SUBTITLE_COLUMNS)
        subtitle += textwrap.wrap(_describe_check(self.findings.weakest_check), _SUBTITLE_COLUMNS)
        chart["title"] = {"text": self.paper.short_title, "subtitle": subtitle, "offset": 12}
        chart["padding"] = _PADDING
        return Figure(chart)

    def gain_plot(self) -> Figure | None:
        """Return the figure of the speedups over common practice, or None if the experiment varied no cluster."""
        today = self.findings.today
        if today is None or today.payoff is None:
            return None
        plot = today.payoff.plot
        level = [(today.payoff.baselines[0][0], 1.0), (today.payoff.baselines[-1][0], 1.0)]
        baseline = LineSeries(name="baseline", points=level, color=GRAY_PALETTE_INDEX, dash=1, markers=False)
        chart = stack_charts({plot.title: line_chart([*_line_series(plot, {}), baseline], plot.x, plot.y)})
        chart["padding"] = _PADDING
        return Figure(chart)

    def records(self) -> list[dict[str, Any]]:
        """Return one dictionary for each check."""
        records = []
        for check in self.findings.checks:
            records.append({"paper": self.name} | {column: getattr(check, column) for column in _CHECK_COLUMNS})
        return records

    def as_json(self) -> dict[str, Any]:
        """Return what `geartrain reproduce NAME --json` prints."""
        answers: dict[str, Any] = {"fidelity": self.fidelity, "outside_code": self.outside_code, "effect": self.effect}
        answers["weakest_parts"] = self.weakest_parts
        answers["checks"] = self.records()
        answers["when_to_use"] = self.when_to_use
        return {**answers, **TypeAdapter(Reproduction).dump_python(self, mode="json")}

    @classmethod
    def from_json(cls, text: str | bytes) -> Reproduction:
        """Read what `as_json` returned. The fidelity is that of today's code."""
        return TypeAdapter(cls).validate_json(text)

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
class RecordedVerdicts(Result):
    """The results that ship with geartrain, one for each paper.

    Attributes:
        results: Sorted by name.
    """

    results: Sequence[Reproduction]

    @property
    def summary(self) -> str:
        """The number of papers with each fidelity and each effect."""
        fidelities = Counter(result.fidelity for result in self.results)
        effects = Counter(result.effect for result in self.results)
        by_fidelity = ", ".join(f"{name} {fidelities[name]}" for name in get_args(Fidelity))
        by_effect = ", ".join(f"{name} {effects[name]}" for name in get_args(Effect))
        return f"{len(self.results)} papers, tested without a GPU. Fidelity: {by_fidelity}. Effect: {by_effect}."

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the counts and a table of verdicts. `details` adds each paper's first line."""
        yield Paragraph(self.summary, "bold")
        yield Paragraph("")
        labels: dict[str, Sequence[str]] = {
            "name": [result.name for result in self.results],
            "fidelity": [result.fidelity for result in self.results],
            "effect": [result.effect for result in self.results],
        }
        yield build_table(labels, {})
        yield Paragraph("")
        yield Paragraph("The effect is that of each paper's headline claim, with its promised quality.")
        if details:
            for result in self.results:
                yield Paragraph("")
                yield Paragraph(result.headline)

    def records(self) -> list[dict[str, Any]]:
        """Return one dictionary for each paper."""
        records = []
        for result in self.results:
            record = {
                "name": result.name,
                "fidelity": result.fidelity,
                "effect": result.effect,
                "weakest_parts": ", ".join(result.weakest_parts),
                "seeds": result.findings.seeds,
                "headline": result.headline,
                "when_to_use": result.when_to_use,
            }
            records.append(record)
        return records

    def as_json(self) -> list[dict[str, Any]]:
        """Return what `geartrain reproduce --list --json` prints."""
        return self.records()

    def files(self) -> Mapping[str, bytes]:
        return {"verdicts.json": pretty_json(self.as_json()), "verdicts.csv": as_csv(self.records())}

    def to_html(self) -> str:
        return render_result_page("Recorded verdicts", self.display_items(details=True))


def _describe_check(check: ClaimCheck) -> str:
    text = f"{check.name[0].upper()}{check.name[1:]}: {check.measured}"
    if check.published != UNQUANTIFIED_GAIN:
        text += f" (paper: {check.published})"
    return f"{text}; {check.reason}" if check.reason else text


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
