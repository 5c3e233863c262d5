"""Published figures of papers as data, and what geartrain predicts in the same setting.

    error = (predicted - published) / |published|
    equal       holds where |error| <= tolerance
    at_least    holds where predicted >= published * (1 - tolerance), and <= `other`
    at_most     holds where predicted <= published * (1 + tolerance), and >= `other`

Evidence is of four kinds, counted apart: figures that were measured, bounds, figures that follow from a closed form
(derived), and figures that constants were fitted to. Beside each stands what predicts it: code that commands like
`geartrain predict` run, or a formula in `geartrain.analysis.studies` that was written for one paper.

One file a paper, `geartrain/analysis/studies/<paper>.toml`; its keys are the fields of `Paper` and `Figure`. A figure that is
missed, or that cannot be predicted, is a row like any other and never stops the others. It is counted as missed unless
the file says why it is known to be.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, ValidationError, model_validator
from pydantic_core import ErrorDetails

from geartrain.analysis.validation.functions import function_named
from geartrain.analysis.validation.section import Section, Value
from geartrain.common.errors import ConfigurationError, GeartrainError, UnitError, UnknownName, nearest
from geartrain.common.read import read_toml
from geartrain.common.units import QUANTITIES
from geartrain.common.usercode.trust import named_by_data
from geartrain.perf.cluster.fields import Name, Spec, Text, not_empty

HOLDS, MISSED, KNOWN, UNPREDICTED = "holds", "missed", "missed, as known", "cannot be predicted"

COLUMNS = ("paper", "figure", "evidence", "predicted by", "bar", "published", "predicted", "error [%]", "verdict")

_FAR = 10.0
"""A bound's other side, as a factor, where the file gives none."""

NOTE = (
    "Published and predicted: SI units. Error: (predicted - published) / size of published. Predicted by: code that "
    "geartrain's commands run, or a formula that was written for one paper."
)


def _number(value: Any) -> float:
    """A number as it stands, or text with a unit in SI."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return float(value)
    for quantity in QUANTITIES.values():
        try:
            return float(quantity.parse(value))
        except UnitError:
            continue
    raise ValueError(
        f'{value!r} is not a figure; give a number, or text with a unit like "38 ms", "25 Gbit/s" or "98 MB"'
    )


def _target(value: str) -> str:
    module, separator, function = value.partition(":")
    if not (separator and function.isidentifier() and all(part.isidentifier() for part in module.split("."))):
        raise ValueError(
            f'{value!r} names no function; write it like "geartrain.analysis.validation.quantities:speedup"'
        )
    return value


class Figure(Spec):
    """One published figure.

    Args:
        name: one line.
        setting: in words: machines, network, model, batch.
        published: a number, or text with a unit; kept in SI units.
        where: where it stands, like "Table 3".
        origin: "read" in the paper or its code, "recalled" from memory, or "derived": a closed form or a data sheet's
            number, which nobody measured.
        tolerance: relative; needed for "equal", 0 unless given for bounds.
        kind: "equal", or a bound: "at_least", "at_most".
        other: the other side of a bound. "Up to 1.8 times faster" is at_most 1.8 with 1.0 as its other side. Ten times
            the published number, or a tenth of it, unless given; needed for bounds of 0 or less.
        fitted: a constant of the prediction was fitted to this figure, so it shows nothing.
        predict: "module:function", one of `geartrain.analysis.validation.functions`; returns a number in SI units.
        given: what the function is called with.
        missed: why it is known to be missed.
    """

    name: Text
    setup: Text
    published: Annotated[float, BeforeValidator(_number)]
    location: Text
    origin: Literal["read", "recalled", "derived"]
    tolerance: Annotated[float, Field(ge=0)] | None = None
    kind: Literal["equal", "at_least", "at_most"] = "equal"
    other_bound: Annotated[float, BeforeValidator(_number)] | None = None
    fitted: bool = False
    predict: Annotated[Text, AfterValidator(_target)]
    args: Mapping[str, Any] = Field(default_factory=dict)
    known_miss: Text | None = None

    @model_validator(mode="after")
    def _comparable(self) -> Figure:
        if self.kind == "equal" and self.tolerance is None:
            raise ValueError('needs a tolerance, like tolerance = 0.10, or kind = "at_least" or "at_most"')
        if self.kind == "equal" and self.published == 0:
            raise ValueError("an error relative to 0 means nothing; give a figure that is not 0, or a bound")
        if self.kind == "equal" and self.other_bound is not None:
            raise ValueError(
                'only a bound has another side; leave out other_bound, or give kind = "at_least" or "at_most"'
            )
        if self.kind != "equal" and self.other_bound is None and self.published <= 0:
            raise ValueError("a bound of 0 or less needs its other side too; give other_bound")
        low, high = self.range
        if low > high:
            raise ValueError(f"its sides are the wrong way round: at least {low:g} and at most {high:g}")
        return self

    @property
    def range(self) -> tuple[float, float]:
        """The least and the largest prediction that agrees."""
        slack = (self.tolerance or 0.0) * abs(self.published)
        low, high = self.published - slack, self.published + slack
        if self.kind == "at_least":
            return low, self.published * _FAR if self.other_bound is None else self.other_bound
        if self.kind == "at_most":
            return self.published / _FAR if self.other_bound is None else self.other_bound, high
        return low, high

    @property
    def evidence(self) -> str:
        """What an agreement shows."""
        if self.fitted:
            return "fitted"
        if self.origin == "derived":
            return "derived"
        return "measured" if self.kind == "equal" else "bound"

    @property
    def by(self) -> str:
        """What predicts it."""
        ours = self.predict.startswith("geartrain.") and not self.predict.startswith("geartrain.analysis.studies.")
        return "commands" if ours else "formula"

    @property
    def bar(self) -> str:
        """Within which a prediction agrees, in words."""
        low, high = self.range
        if self.kind != "equal":
            return f"{low:.4g} to {high:.4g}"
        return f"within {100 * (self.tolerance or 0.0):.3g} %" if self.tolerance else "exact"

    def holds(self, predicted: float) -> bool:
        """Whether a prediction agrees with what was published."""
        low, high = self.range
        return low <= predicted <= high

    def predicted(self) -> float:
        """What the function of `predict` returns; whatever it raises, it raises."""
        with named_by_data():
            value = function_named(self.predict)(**self.args)
        if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
            raise ConfigurationError(f"{self.predict} returned {value!r}; expected a finite number")
        return float(value)


class Paper(Spec):
    """A file of figures.

    Args:
        paper: short name of the method's card, like "switchml".
        title: as printed, with authors, year and where.
        figure: the figures.
    """

    paper: Name
    title: Text
    figure: Annotated[tuple[Figure, ...], AfterValidator(not_empty)]

    @model_validator(mode="after")
    def _names_differ(self) -> Paper:
        names = [figure.name for figure in self.figure]
        twice = sorted({name for name in names if names.count(name) > 1})
        if twice:
            raise ValueError(f"two figures are called {twice[0]!r}; give every figure a name of its own")
        return self


def load_figures(path: Path) -> Paper:
    """The figures in a file; ConfigurationError that lists every problem with the key where it stands."""
    return _parse(read_toml(path, "file of figures", ConfigurationError), str(path))


def check_published(folder: Path, only: Collection[str] = (), whole: bool = False) -> Section:
    """Predict every figure of every file in a folder.

    Args:
        folder: with one TOML file a paper; a file with neither `paper` nor `figure` is none of them and left alone.
        only: short names of papers; all of them if empty.
        whole: all papers in any case; those in `only` must be there nevertheless.

    Returns a section with a row for each figure. Its notes name those that are missed, and tell why others are known to
    be. Its details have under `figures` the settings in words and what was given to each function, in the rows' order.
    """
    papers = _papers(folder)
    for name in only:
        if name not in papers:
            raise UnknownName(f"paper with figures in {str(folder)!r}", name, papers)
    chosen = [paper for name, paper in papers.items() if whole or not only or name in only]
    figures = [(paper, figure) for paper in chosen for figure in paper.figure]
    rows = [_row(paper, figure) for paper, figure in figures]
    missed = [row for row in rows if row[-1] not in (HOLDS, KNOWN)]
    known = [
        (paper.paper, figure.known_miss) for (paper, figure), row in zip(figures, rows, strict=True) if row[-1] == KNOWN
    ]
    return Section(
        title="Published figures: predicted against published",
        columns=COLUMNS,
        rows=rows,
        notes=[
            NOTE,
            *_counts(rows),
            *(f"{paper}: {count} known to be missed; reason: {why}" for (paper, why), count in Counter(known).items()),
            *(_told(row) for row in missed),
        ],
        missed=len(missed),
        known=len(known),
        details={"figures": [_detail(paper, figure) for paper, figure in figures]},
    )


def _counts(rows: Sequence[list[Value]]) -> Iterator[str]:
    """How many figures of each kind of evidence hold, by what predicts them."""
    words = {
        "measured": "measured figures",
        "bound": "bounds",
        "derived": "analytical models",
        "fitted": "fitted figures",
    }
    for by, who in (("commands", "code that commands run"), ("formula", "formulas for one paper")):
        verdicts = {kind: [row[-1] for row in rows if (row[2], row[3]) == (kind, by)] for kind in words}
        told = [f"{those.count(HOLDS)} of {len(those)} {words[kind]}" for kind, those in verdicts.items() if those]
        if told:
            yield f"Predicted within their bars by {who}: {', '.join(told)}."


def _detail(paper: Paper, figure: Figure) -> dict[str, Any]:
    return {"paper": paper.paper, "title": paper.title, **figure.model_dump(mode="json")}


def _papers(folder: Path) -> dict[str, Paper]:
    if not folder.is_dir():
        raise ConfigurationError(
            f"there is no folder {str(folder)!r} with published figures\n"
            "  give --files a folder with TOML files of figures, or leave it out for those that come with geartrain"
        )
    papers: dict[str, Paper] = {}
    for path in sorted(folder.glob("*.toml")):
        data = read_toml(path, "file of figures", ConfigurationError)
        if not {"paper", "figure"} & set(data):
            continue
        paper = _parse(data, str(path))
        if paper.paper in papers:
            raise ConfigurationError(
                f"{path}: paper {paper.paper!r} has another file already; put the figures together"
            )
        papers[paper.paper] = paper
    return papers


def _row(paper: Paper, figure: Figure) -> list[Value]:
    predicted: float | None = None
    try:
        predicted = figure.predicted()
        verdict = HOLDS if figure.holds(predicted) else KNOWN if figure.known_miss else MISSED
    except (Exception, SystemExit) as problem:  # fails in whatever way: it is missed, and the others go on
        verdict = f"{UNPREDICTED}: {_reason(problem)}"
    error = None
    if predicted is not None and figure.published:
        error = (predicted - figure.published) / abs(figure.published)
    return [
        paper.paper,
        figure.name,
        figure.evidence,
        figure.by,
        figure.bar,
        figure.published,
        predicted,
        error,
        verdict,
    ]


def _reason(problem: BaseException) -> str:
    """The first line of what went wrong; the kind of error too where it is none of ours."""
    first = (str(problem).splitlines() or [""])[0]
    return first if isinstance(problem, GeartrainError) else f"{type(problem).__name__}: {first}"


def _told(row: list[Value]) -> str:
    paper, figure, *_, published, predicted, error, verdict = row
    if predicted is None:
        return f"{paper}, {figure}: {verdict}   MISSED"
    share = f" ({error:+.1%})" if isinstance(error, float) else ""
    return f"{paper}, {figure}: predicted {predicted:.4g}, published {published:.4g}{share}   MISSED"


# Reading


def _parse(data: Mapping[str, Any], where: str) -> Paper:
    try:
        return Paper.model_validate(data)
    except ValidationError as error:
        problems = [problem for details in error.errors() for problem in _problems(details)]
        plural = "problem" if len(problems) == 1 else "problems"
        listed = "\n".join(f"  {problem}" for problem in problems)
        raise ConfigurationError(f"{where} holds no published figures: {len(problems)} {plural}\n{listed}") from error


def _problems(details: ErrorDetails) -> Iterator[str]:
    """The lines for one of pydantic's errors: the key as it stands in the file, then what is wrong with it."""
    loc = details["loc"]
    model: type[BaseModel] = Figure if loc[:1] == ("figure",) and len(loc) > 1 else Paper
    where = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in loc).removeprefix(".")
    prefix = f"{where}: " if where else ""
    match details["type"]:
        case "extra_forbidden":
            near = nearest(str(loc[-1]), model.model_fields)
            hint = f" (did you mean {near!r}?)" if near else ""
            yield f"{prefix}unknown key{hint}; known here: {', '.join(sorted(model.model_fields))}"
        case "missing":
            yield f"{prefix}missing; this key must be given"
        case "value_error":
            yield f"{prefix}{details['ctx']['error']}"
        case "literal_error":
            yield f"{prefix}{details['input']!r} is not known here; give one of {details['ctx']['expected']}"
        case _:
            yield f"{prefix}{details['msg'][:1].lower() + details['msg'][1:]}; given: {details['input']!r}"
