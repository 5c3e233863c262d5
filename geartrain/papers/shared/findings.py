"""What is known of a paper before its experiment runs, and what the experiment returns. All of it is plain data."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.papers.shared.estimates import PaperEstimate
from geartrain.reports.charts import ChartAxis

Topic = Literal[
    "data parallelism",
    "servers and switches",
    "local updates",
    "decentralized training",
    "model parallelism",
    "layout searches",
    "graphs, sparse models and spiking networks",
    "performance studies and surveys",
]

Basis = Literal["measured", "simulated", "predicted"]
"""Where a number comes from.

A measured one is counted or timed in real training. For a simulated one, real training gives the steps, and the
simulator their time. A predicted one follows from our cost model: nothing is trained, or formulas give the step time.
"""


@dataclass(frozen=True, kw_only=True)
class PaperSetting:
    """A paper's claim, and the setting in which we test it. Each text is one to three whole sentences.

    Attributes:
        short_title: What people call it, such as "CoCoD-SGD".
        citation: Authors, title, year, venue and arXiv number.
        implemented: What of the paper geartrain has, as a noun phrase.
        strategies: The names of the strategies that implement it.
        claim, claim_source: The headline claim, and where the authors make it, such as "the abstract".
        trained: What is really trained, or None if nothing is.
        simulated: The model, cluster and batch whose steps are timed, or None if none are.
        real_speed: What a benchmark on real processes found, which outweighs a simulation.
        assumed: What we chose because we could not read it, or could not afford it.
        differences: How our implementation differs from the paper's.
        based_on: The parts of the paper and of its code that we read.
        setting: Whose models, cluster and baselines the experiment has.
        outside_code: Whose code ours matches, and which part of it. The paper's tests compare it with their outputs.
    """

    short_title: str
    citation: str
    topic: Topic
    implemented: str
    strategies: tuple[str, ...]
    claim: str
    claim_source: str
    trained: str | None
    simulated: str | None
    assumed: str
    differences: str
    based_on: str
    setting: Literal["the paper's", "recalled or chosen by us"]
    real_speed: str | None
    outside_code: str | None


@dataclass(frozen=True)
class ResultTable:
    """Measurements as text. The first column names the rows, and the headers give the units."""

    title: str
    headers: Sequence[str]
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True)
class LinePlot:
    """The `(x, y)` points of named lines, and the height of a dashed target line. Only finite points are kept."""

    title: str
    x: ChartAxis
    y: ChartAxis
    lines: Mapping[str, Sequence[tuple[float, float]]]
    target: float | None = None

    def __post_init__(self) -> None:
        finite = {}
        for name, points in self.lines.items():
            finite[name] = [(x, y) for x, y in points if math.isfinite(x) and math.isfinite(y)]
        object.__setattr__(self, "lines", finite)


@dataclass(frozen=True)
class BarPlot:
    """Named horizontal bars, from top to bottom. An infinite value is labeled as not reached."""

    title: str
    axis: ChartAxis
    bars: Mapping[str, float]

    def __post_init__(self) -> None:
        finite = {}
        for name, value in self.bars.items():
            if math.isfinite(value):
                finite[name] = value
            else:
                finite[f"{name} (not reached)"] = 0.0
        object.__setattr__(self, "bars", finite)


@dataclass(frozen=True, kw_only=True)
class Findings:
    """The results of an experiment.

    Attributes:
        basis: That of the headline, or else of the figure.
        headline: The main result, against the paper's own baseline. None for a survey or a study, which has its figure.
        baseline: The same quantity for the nearest simple method, after which it is named.
        others: The paper's other results, such as the quality that it promises.
        tables: The values behind the estimates.
        plots: The panels of the figure, from top to bottom.
    """

    basis: Basis
    headline: PaperEstimate | None = None
    baseline: PaperEstimate | None = None
    others: Sequence[PaperEstimate]
    tables: Sequence[ResultTable]
    plots: Sequence[LinePlot | BarPlot]

    def __post_init__(self) -> None:
        if (self.headline is None) != (self.baseline is None):
            raise ValueError("give both a headline and its nearest simple baseline, or neither for a study")

    @property
    def estimates(self) -> list[PaperEstimate]:
        """The headline, if there is one, and the other results."""
        return [self.headline, *self.others] if self.headline else list(self.others)
