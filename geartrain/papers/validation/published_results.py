"""Compare results published in papers with geartrain's predictions for the same setup.

    error = (predicted - published) / |published|
    equal       holds where |error| <= tolerance
    at_least    holds where predicted >= published * (1 - tolerance), and <= `other_bound`
    at_most     holds where predicted <= published * (1 + tolerance), and >= `other_bound`

A bound that claims a gain never accepts a tie; see `PublishedResult.accepted_range`.

Each kind of evidence is counted separately; see `PublishedResult.evidence_kind`. Each row says what predicts it: the
code behind commands such as `geartrain predict`, or a paper-specific formula in `geartrain.papers.studies`.

Each paper has a file `geartrain/papers/studies/<paper>.toml`, whose keys are the fields of `PaperResults` and
`PublishedResult`. A figure that is missed or cannot be predicted gets a row and does not stop the others. It counts as
missed unless the file explains it as a known miss.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, ValidationError, model_validator
from pydantic_core import ErrorDetails

from geartrain.common.errors import ConfigurationError, GeartrainError, UnitError, UnknownNameError, closest_name
from geartrain.common.input_files import read_toml
from geartrain.common.options import Option
from geartrain.common.units import QUANTITIES
from geartrain.common.usercode.trust_policy import treat_code_as_untrusted
from geartrain.papers.validation.allow_list import resolve_function
from geartrain.papers.validation.report_section import TableValue, ValidationSection
from geartrain.perf.cluster.fields import FrozenSpec, IdentifierStr, NonEmptyStr, validate_not_empty

HOLDS = "holds"
MISSED = "missed"
KNOWN_MISS = "missed, as known"
UNPREDICTED = "cannot be predicted"

TABLE_COLUMNS = ("paper", "figure", "evidence", "predicted by", "bar", "published", "predicted", "error [%]", "verdict")

_NEEDS_TRANSFORMERS = "skipped: needs transformers"  # an optional package, so this is no miss

_STUDIES_THAT_CALL_PREDICT = ("geartrain.papers.studies.llm_scaling:", "geartrain.papers.studies.dlrm:")

_MAX_FACTOR_BEYOND_PUBLISHED_BOUND = 2.0
"""Limits how far a prediction may exceed a paper's one-sided claim and still count as agreeing.

By default, "at least x" accepts up to this factor times x, and "at most x" down to x divided by it.
"""

_MIN_ORDERING_RATIO = 1.01
_MAX_ORDERING_RATIO = 10.0
"""The range of predicted ratios that confirm a claim without a number, such as "A is faster than B"."""

TABLE_LEGEND = (
    "Published and predicted: SI units. Error: (predicted - published) / size of published. Predicted by: code that "
    "geartrain's commands run, or a formula that was written for one paper."
)


def _parse_quantity(value: Any) -> float:
    """Parse a number, or a string with a unit, into SI units."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return float(value)
    for quantity in QUANTITIES.values():
        try:
            return float(quantity.parse(value))
        except UnitError:
            continue
    raise ValueError(
        f'{value!r} is not a valid figure; expected a number, or a string with a unit like "38 ms", '
        '"25 Gbit/s" or "98 MB"'
    )


def _check_function_path(value: str) -> str:
    module, separator, function = value.partition(":")
    if not (separator and function.isidentifier() and all(part.isidentifier() for part in module.split("."))):
        raise ValueError(
            f"{value!r} is not a function name; expected one like "
            '"geartrain.papers.validation.predicted_metrics:speedup"'
        )
    return value


class PublishedResult(FrozenSpec):
    """One number published in a paper, and how to predict it.

    Args:
        name: One-line description.
        setup: Description of the machines, network, model and batch size.
        published: A number, or a string with a unit; stored in SI units.
        location: Location in the paper, such as "Table 3".
        origin: "read" in the paper or its code, "recalled" from memory, or "derived" from a formula or data sheet
            rather than measured.
        tolerance: Relative tolerance. Required for "equal"; defaults to 0 for bounds.
        kind: "equal", or a bound: "at_least", "at_most".
        other_bound: Opposite side of a bound. Defaults to twice or half of `published`; required for bounds of 0 or
            less. "Up to 1.8 times as fast" is at_most 1.8, and "faster" is at_least 1.
        fitted: Whether a constant was fitted to this figure, so that agreement proves nothing.
        predict: A "module:function" listed in `geartrain.papers.validation.allow_list`; returns SI
            units.
        args: Keyword arguments of that function.
        known_miss: Explanation, if the prediction is known to disagree.
    """

    name: NonEmptyStr
    setup: NonEmptyStr
    published: Annotated[float, BeforeValidator(_parse_quantity)]
    location: NonEmptyStr
    origin: Literal["read", "recalled", "derived"]
    tolerance: Annotated[float, Field(ge=0)] | None = None
    kind: Literal["equal", "at_least", "at_most"] = "equal"
    other_bound: Annotated[float, BeforeValidator(_parse_quantity)] | None = None
    fitted: bool = False
    predict: Annotated[NonEmptyStr, AfterValidator(_check_function_path)]
    args: Mapping[str, Any] = Field(default_factory=dict)
    known_miss: NonEmptyStr | None = None

    @model_validator(mode="after")
    def _check_bounds(self) -> PublishedResult:
        if self.kind == "equal" and self.tolerance is None:
            raise ValueError('needs a tolerance, like tolerance = 0.10, or kind = "at_least" or "at_most"')
        if self.kind == "equal" and self.published == 0:
            raise ValueError("a relative error is undefined for a figure of 0; give a nonzero figure, or a bound")
        if self.kind == "equal" and self.other_bound is not None:
            raise ValueError('other_bound applies only to bounds; remove it, or set kind = "at_least" or "at_most"')
        if self.kind != "equal" and self.other_bound is None and self.published <= 0:
            raise ValueError("a bound of 0 or less must be two-sided; give other_bound")
        low, high = self.accepted_range
        if low > high:
            raise ValueError(f"the lower bound {low:g} exceeds the upper bound {high:g}")
        return self

    @property
    def states_only_ordering(self) -> bool:
        """Whether the paper only says which of two quantities is larger, so that their ratio is bounded by 1."""
        return self.kind != "equal" and self.published == 1 and self.other_bound is None

    @property
    def accepted_range(self) -> tuple[float, float]:
        """The smallest and largest predictions that count as agreeing with the published number.

        A ratio of 1 means no gain. An upper bound above 1 requires half of the published gain, unless `other_bound` is
        also above 1. An ordering requires a difference of 1 %, unless a `tolerance` allows a tie.
        """
        slack = (self.tolerance or 0.0) * abs(self.published)
        low = self.published - slack
        high = self.published + slack
        factor = _MAX_ORDERING_RATIO if self.states_only_ordering else _MAX_FACTOR_BEYOND_PUBLISHED_BOUND
        if self.states_only_ordering and self.tolerance is None:
            low = _MIN_ORDERING_RATIO
            high = 1 / _MIN_ORDERING_RATIO
        if self.kind == "at_least":
            high = self.published * factor if self.other_bound is None else self.other_bound
        if self.kind == "at_most":
            low = self.published / factor if self.other_bound is None else self.other_bound
            if self.published > 1 and (low <= 1 or self.other_bound is None):
                low = (1 + self.published) / 2
        return low, high

    @property
    def evidence_kind(self) -> str:
        """The kind of evidence: "measured", "bound", "ordering", "recalled", "derived" or "fitted".

        The first three were read in the paper, and no constant was fitted to them.
        """
        if self.fitted:
            return "fitted"
        if self.origin != "read":
            return self.origin
        if self.states_only_ordering:
            return "ordering"
        return "measured" if self.kind == "equal" else "bound"

    @property
    def prediction_method(self) -> str:
        """How this result is predicted: "commands" (geartrain's general cost model) or "formula" (paper-specific)."""
        is_core = self.predict.startswith("geartrain.") and not self.predict.startswith("geartrain.papers.studies.")
        return "commands" if is_core or self.predict.startswith(_STUDIES_THAT_CALL_PREDICT) else "formula"

    @property
    def tolerance_text(self) -> str:
        """The range of predictions that count as agreeing with the published number, formatted for the report."""
        low, high = self.accepted_range
        if self.kind != "equal":
            return f"{low:.4g} to {high:.4g}"
        return f"within {100 * (self.tolerance or 0.0):.3g} %" if self.tolerance else "exact"

    def agrees_with(self, predicted: float) -> bool:
        """Whether a prediction agrees with what was published."""
        low, high = self.accepted_range
        return low <= predicted <= high

    def compute_prediction(self) -> float:
        """Compute geartrain's prediction of this published number. Exceptions of the function `predict` propagate."""
        with treat_code_as_untrusted():
            value = resolve_function(self.predict)(**self.args)
        if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
            raise ConfigurationError(f"{self.predict} returned {value!r}; expected a finite number")
        return float(value)


class PaperResults(FrozenSpec):
    """The numerical results published in one paper, to be compared with geartrain's predictions.

    Args:
        paper: Short name, such as "switchml".
        title: Full citation with authors, year and venue.
        figure: The figures.
    """

    paper: IdentifierStr
    title: NonEmptyStr
    figure: Annotated[tuple[PublishedResult, ...], AfterValidator(validate_not_empty)]

    @model_validator(mode="after")
    def _check_unique_names(self) -> PaperResults:
        names = [figure.name for figure in self.figure]
        duplicates = sorted({name for name in names if names.count(name) > 1})
        if duplicates:
            raise ValueError(f"two figures are named {duplicates[0]!r}; names must be unique")
        return self


def load_published_results(path: Path) -> PaperResults:
    """Load a paper's published numbers from TOML. Raises `ConfigurationError` listing every invalid key."""
    return _parse_paper_results(read_toml(path, "file of figures", ConfigurationError), str(path))


def check_published_results(folder: Path, only: Collection[str] = (), all_papers: bool = False) -> ValidationSection:
    """Compare every published number in the TOML files of `folder` with geartrain's prediction of it.

    Args:
        folder: Holds one TOML file per paper. Files with neither `paper` nor `figure` are ignored.
        only: Short names of the papers to check; all if empty.
        all_papers: Check all papers regardless of `only`, whose names must still exist.

    Returns:
        A section with one row per figure. Its notes list misses and explain known ones; `details["figures"]` has each
        row's setup and arguments.
    """
    papers = _load_papers(folder)
    for name in only:
        if name not in papers:
            raise UnknownNameError(f"paper with figures in {str(folder)!r}", name, papers)
    chosen = [paper for name, paper in papers.items() if all_papers or not only or name in only]
    figures = [(paper, figure) for paper in chosen for figure in paper.figure]
    rows = [_comparison_row(paper, figure) for paper, figure in figures]
    missed = [row for row in rows if row[-1] not in (HOLDS, KNOWN_MISS, _NEEDS_TRANSFORMERS)]
    known = [
        (paper.paper, figure.known_miss)
        for (paper, figure), row in zip(figures, rows, strict=True)
        if row[-1] == KNOWN_MISS
    ]
    return ValidationSection(
        title="Published figures: predicted against published",
        columns=TABLE_COLUMNS,
        rows=rows,
        notes=[
            TABLE_LEGEND,
            *_summary_lines(rows),
            *(
                f"{paper}: {count} known to be missed; reason: {reason}"
                for (paper, reason), count in Counter(known).items()
            ),
            *(_describe_mismatch(row) for row in missed),
        ],
        summary=[*_summary_lines(rows), *map(_describe_mismatch, missed)],
        missed=len(missed),
        known_misses=len(known),
        details={"figures": [_published_result_as_json(paper, figure) for paper, figure in figures]},
    )


def _summary_lines(rows: Sequence[list[TableValue]]) -> Iterator[str]:
    """Yield lines that count the published numbers that were reproduced, by kind of number and of predictor."""
    labels = {
        "measured": "measured figures",
        "bound": "bounds",
        "ordering": "orderings",
        "recalled": "figures recalled from memory",
        "derived": "analytical models",
        "fitted": "fitted figures",
    }
    for by, source in (("commands", "code that commands run"), ("formula", "formulas for one paper")):
        verdicts = {kind: [row[-1] for row in rows if (row[2], row[3]) == (kind, by)] for kind in labels}
        counts = [
            f"{results.count(HOLDS)} of {len(results)} {labels[kind]}" for kind, results in verdicts.items() if results
        ]
        if counts:
            yield f"Predicted within tolerance by {source}: {', '.join(counts)}."


def _published_result_as_json(paper: PaperResults, figure: PublishedResult) -> dict[str, Any]:
    return {"paper": paper.paper, "title": paper.title, **figure.model_dump(mode="json")}


def _load_papers(folder: Path) -> dict[str, PaperResults]:
    if not folder.is_dir():
        raise ConfigurationError(
            "there is no folder {!r} with published figures\n"
            "  give {} a folder with TOML files of figures, or leave it out for those that come with geartrain",
            str(folder),
            Option("files"),
        )
    papers: dict[str, PaperResults] = {}
    for path in sorted(folder.glob("*.toml")):
        data = read_toml(path, "file of figures", ConfigurationError)
        if not {"paper", "figure"} & set(data):
            continue
        paper = _parse_paper_results(data, str(path))
        if paper.paper in papers:
            raise ConfigurationError(f"{path}: paper {paper.paper!r} already has another file; merge the two files")
        papers[paper.paper] = paper
    return papers


def _comparison_row(paper: PaperResults, figure: PublishedResult) -> list[TableValue]:
    predicted: float | None = None
    try:
        predicted = figure.compute_prediction()
        verdict = HOLDS if figure.agrees_with(predicted) else KNOWN_MISS if figure.known_miss else MISSED
    except (Exception, SystemExit) as problem:  # any failure counts as a miss and must not stop the rest
        verdict = f"{UNPREDICTED}: {_error_summary(problem)}"
        if isinstance(problem.__cause__, ImportError) and problem.__cause__.name == "transformers":
            verdict = _NEEDS_TRANSFORMERS
    error = None
    if predicted is not None and figure.published:
        error = (predicted - figure.published) / abs(figure.published)
    return [
        paper.paper,
        figure.name,
        figure.evidence_kind,
        figure.prediction_method,
        figure.tolerance_text,
        figure.published,
        predicted,
        error,
        verdict,
    ]


def _error_summary(problem: BaseException) -> str:
    """Return the first line of an error, prefixed with its type unless it is a `GeartrainError`."""
    first = (str(problem).splitlines() or [""])[0]
    return first if isinstance(problem, GeartrainError) else f"{type(problem).__name__}: {first}"


def _describe_mismatch(row: list[TableValue]) -> str:
    paper, figure, *_, published, predicted, error, verdict = row
    if predicted is None:
        return f"{paper}, {figure}: {verdict}   MISSED"
    error_text = f" ({error:+.1%})" if isinstance(error, float) else ""
    return f"{paper}, {figure}: predicted {predicted:.4g}, published {published:.4g}{error_text}   MISSED"


# Reading


def _parse_paper_results(data: Mapping[str, Any], location: str) -> PaperResults:
    try:
        return PaperResults.model_validate(data)
    except ValidationError as error:
        problems = [problem for details in error.errors() for problem in _format_validation_error(details)]
        plural = "problem" if len(problems) == 1 else "problems"
        listed = "\n".join(f"  {problem}" for problem in problems)
        raise ConfigurationError(
            f"{location} holds no published figures: {len(problems)} {plural}\n{listed}"
        ) from error


def _format_validation_error(details: ErrorDetails) -> Iterator[str]:
    """Format a pydantic error as the key's path in the file followed by the problem."""
    loc = details["loc"]
    model: type[BaseModel] = PublishedResult if loc[:1] == ("figure",) and len(loc) > 1 else PaperResults
    location = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in loc).removeprefix(".")
    prefix = f"{location}: " if location else ""
    match details["type"]:
        case "extra_forbidden":
            suggestion = closest_name(str(loc[-1]), model.model_fields)
            hint = f" (did you mean {suggestion!r}?)" if suggestion else ""
            yield f"{prefix}unknown key{hint}; known here: {', '.join(sorted(model.model_fields))}"
        case "missing":
            yield f"{prefix}missing; this key is required"
        case "value_error":
            yield f"{prefix}{details['ctx']['error']}"
        case "literal_error":
            yield f"{prefix}{details['input']!r} is not a valid choice; expected one of {details['ctx']['expected']}"
        case _:
            yield f"{prefix}{details['msg'][:1].lower() + details['msg'][1:]}; given: {details['input']!r}"
