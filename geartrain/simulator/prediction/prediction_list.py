"""Predict the step times of several runs, with their bottlenecks and comparisons between their strategies."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from geartrain.common.errors import GeartrainError
from geartrain.common.parts import load_entry_point, part_entry_points
from geartrain.common.result import DisplayItem, Result, as_csv, render_result_page
from geartrain.core.trace.run_files import pretty_json
from geartrain.simulator.prediction.analytical import predict, predict_choice
from geartrain.simulator.prediction.bottleneck import explain_bottleneck
from geartrain.simulator.prediction.estimate import predict_one
from geartrain.simulator.prediction.memory_remedy import find_memory_remedies, find_remedies_without_auto
from geartrain.simulator.prediction.prediction import Prediction, prediction_display_items
from geartrain.simulator.prediction.run_spec import ChoosesRun, RunSpec
from geartrain.simulator.progress_reporter import NullProgress, ProgressReporter
from geartrain.strategies import parse_list

JSON_FORMAT_VERSION = 1
"""Version of the `--json` output format."""


DEFAULT_ALTERNATIVE_STRATEGIES = ",".join(["ddp", *part_entry_points("geartrain.alternatives")])
"""Strategies shown for comparison if the user predicts only one. Both compute exact synchronous SGD."""

MAX_EXPLAINED_WORKERS = 4096
"""Largest world size for which a prediction includes a bottleneck analysis.

The limit keeps the analysis within seconds: it needs dozens of predictions, each linear in the number of ranks.
"""


class SavableFigure(Protocol):
    """What `geartrain.Figure` offers to the simulator, which cannot import the reports."""

    def save(self, file: str | Path, *, overwrite: bool = False) -> Path:
        """Write the figure as PDF, SVG or PNG, and return the path."""


@dataclass(frozen=True)
class FailedPrediction:
    """A run that could not be predicted, with the error message."""

    spec: RunSpec
    error: str

    def __str__(self) -> str:
        return f"{self.spec}: {self.error}"

    def as_json(self) -> dict[str, Any]:
        """Return the run and its error as plain values."""
        spec = self.spec
        return {"strategy": str(spec.strategy), "cluster": spec.cluster.name, "ranks": spec.ranks, "error": self.error}


@dataclass(frozen=True, repr=False)
class Predictions(Result):
    """The predicted step costs of several training runs, as a sequence that prints as a table.

    Attributes:
        predictions: Successful predictions, in input order.
        failed: Runs that could not be predicted.
    """

    predictions: tuple[Prediction, ...]
    failed: tuple[FailedPrediction, ...] = ()

    def __len__(self) -> int:
        return len(self.predictions)

    def __iter__(self) -> Iterator[Prediction]:
        return iter(self.predictions)

    def __getitem__(self, index: int) -> Prediction:
        return self.predictions[index]

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        return prediction_display_items(self.predictions, [str(entry) for entry in self.failed], details=details)

    def records(self) -> list[dict[str, Any]]:
        """Return one dict of predicted times, traffic and memory per run, for a CSV file or data frame."""
        records = []
        for prediction in self.predictions:
            records += prediction.records()
        return records

    def plot(self) -> SavableFigure:
        """Return the throughput against the bandwidth if several were given, and otherwise against the workers.

        Raises:
            ConfigurationError: If the runs that fit in memory differ in neither.
        """
        draw = load_entry_point("geartrain.renderers", "predictions_figure")
        figure: SavableFigure = draw(self.predictions)
        return figure

    def files(self) -> Mapping[str, bytes]:
        return {"predictions.json": pretty_json(self.as_json()), "predictions.csv": as_csv(self.records())}

    def to_html(self) -> str:
        return render_result_page("Predictions", self.display_items(details=True))

    def as_json(self) -> dict[str, Any]:
        """Return the object that `geartrain predict --json` prints."""
        predictions = []
        for prediction in self.predictions:
            explanation = asdict(prediction.explanation) if prediction.explanation else None
            predictions.append({**prediction.as_json(), "explanation": explanation})
        failed = [failure.as_json() for failure in self.failed]
        return {"format": JSON_FORMAT_VERSION, "predictions": predictions, "failed": failed}


def predict_all(
    specs: Sequence[RunSpec], *, simulated: bool = False, progress: ProgressReporter | None = None
) -> Predictions:
    """Predict and explain every run, collecting failures instead of raising."""
    predictions: list[Prediction] = []
    failed: list[FailedPrediction] = []
    progress = progress or NullProgress()
    for spec in specs:
        progress.start(str(spec))
        try:
            predictions.append(_predict_run(spec, simulated))
        except GeartrainError as error:
            failed.append(FailedPrediction(spec, str(error)))
        progress.done(str(spec))
    return Predictions(tuple(with_explanation(entry, predictions) for entry in predictions), tuple(failed))


def _predict_run(spec: RunSpec, simulated: bool) -> Prediction:
    estimate = partial(predict_one, simulated=simulated)
    if not isinstance(spec.strategy, ChoosesRun):
        return estimate(spec)
    choose = load_entry_point("geartrain.prediction_choosers", spec.strategy.name)
    return predict_choice(spec, choose(spec), estimate)


def with_explanation(prediction: Prediction, others: Sequence[Prediction] = ()) -> Prediction:
    """Return `prediction` with a bottleneck analysis, a remedy if memory is short, and other strategies compared.

    These are the matching runs in `others`, or else `DEFAULT_ALTERNATIVE_STRATEGIES`.
    """
    spec = prediction.spec
    if spec.ranks > MAX_EXPLAINED_WORKERS:
        note = f"the bottleneck is analyzed only for up to {MAX_EXPLAINED_WORKERS:,} workers"
        return replace(prediction, notes=(*prediction.notes, note))
    peers = []
    for other in others:
        if other is not prediction and _hardware(other.spec) == _hardware(spec):
            peers.append(other)
    explanation = explain_bottleneck(prediction, peers or _predict_alternative_strategies(prediction.resolved_spec))
    find_remedies = find_memory_remedies if prediction.choice is None else find_remedies_without_auto
    return replace(prediction, explanation=explanation, find_remedies=partial(find_remedies, spec))


def _hardware(spec: RunSpec) -> tuple[str, float | None, int]:
    return spec.cluster.name, spec.bandwidth, spec.ranks


def _predict_alternative_strategies(spec: RunSpec) -> list[Prediction]:
    if spec.ranks == 1:
        return []
    predictions = []
    for strategy in parse_list(DEFAULT_ALTERNATIVE_STRATEGIES):
        if strategy.name != spec.strategy.name:
            try:
                predictions.append(predict(replace(spec, strategy=strategy, framework=spec.assumed_framework)))
            except GeartrainError:  # this strategy does not support the workload
                continue
    return predictions
