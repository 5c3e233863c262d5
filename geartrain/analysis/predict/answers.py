"""Several questions answered and explained: each held against the other strategies of its cell."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from geartrain.analysis.predict.closed import predict
from geartrain.analysis.predict.prediction import Prediction
from geartrain.analysis.predict.question import Question
from geartrain.analysis.predict.simulated import simulate
from geartrain.analysis.predict.table import prediction_parts
from geartrain.analysis.predict.words import explain
from geartrain.analysis.report.answer import Answer, Part, as_csv, plain_page
from geartrain.common.errors import GeartrainError
from geartrain.perf.trace.files import readable
from geartrain.perf.trace.progress import Progress, Silent
from geartrain.strategies import parse_list

FORMAT = 1
"""Of `--json`."""

ALTERNATIVES = "synchronous,dear"
"""What a strategy that stands alone is held against: methods with the same weights after every step."""

MOST_EXPLAINED = 4096
"""Workers. An explanation takes dozens of predictions, and each as long as there are ranks; chosen: seconds."""


@dataclass(frozen=True)
class Unanswered:
    """A question that has no answer, and why."""

    question: Question
    error: str

    def __str__(self) -> str:
        return f"{self.question}: {self.error}"


@dataclass(frozen=True, repr=False)
class Predictions(Answer):
    """What steps take; a sequence of `Prediction`s.

    Attributes:
        predictions: in the order of the questions.
        failed: questions that have no answer.
    """

    predictions: tuple[Prediction, ...]
    failed: tuple[Unanswered, ...] = ()

    def __len__(self) -> int:
        return len(self.predictions)

    def __iter__(self) -> Iterator[Prediction]:
        return iter(self.predictions)

    def __getitem__(self, index: int) -> Prediction:
        return self.predictions[index]

    def parts(self) -> Iterator[Part]:
        return prediction_parts(self.predictions, [str(one) for one in self.failed])

    def records(self) -> list[dict[str, Any]]:
        """One dictionary for each prediction, as of `Prediction.records`."""
        return [record for one in self.predictions for record in one.records()]

    def files(self) -> Mapping[str, bytes]:
        return {"predictions.json": readable(self.as_json()), "predictions.csv": as_csv(self.records())}

    def page(self) -> str:
        return plain_page("Predictions", self.parts())

    def as_json(self) -> dict[str, Any]:
        """Plain values under the keys of `geartrain predict --json`."""
        return {
            "format": FORMAT,
            "predictions": [
                {**one.as_json(), "explanation": asdict(one.explanation) if one.explanation else None}
                for one in self.predictions
            ],
            "failed": [
                {
                    "strategy": str(one.question.strategy),
                    "cluster": one.question.cluster.name,
                    "ranks": one.question.ranks,
                    "error": one.error,
                }
                for one in self.failed
            ],
        }


def answer(question: Question, *, simulated: bool = False) -> Prediction:
    """What a step takes, with notes and without an explanation; a GeartrainError says why it cannot be predicted."""
    found = simulate(question) if simulated else predict(question)
    unexplained = (f"what bounds a step is worked out for up to {MOST_EXPLAINED:,} workers",)
    notes = (*found.notes, *_unseen_skew(question), *(unexplained if question.ranks > MOST_EXPLAINED else ()))
    return replace(found, notes=notes)


def answer_all(
    questions: Sequence[Question], *, simulated: bool = False, progress: Progress | None = None
) -> Predictions:
    """Answer every question that has an answer, and explain each."""
    found: list[Prediction] = []
    failed: list[Unanswered] = []
    progress = progress or Silent()
    for question in questions:
        progress.start(str(question))
        try:
            found.append(answer(question, simulated=simulated))
        except GeartrainError as error:
            failed.append(Unanswered(question, str(error)))
        progress.done(str(question))
    return Predictions(tuple(explained(one, found) for one in found), tuple(failed))


def explained(prediction: Prediction, others: Sequence[Prediction] = ()) -> Prediction:
    """With its explanation, held against the other strategies of its cell, or against a few where there are none."""
    question = prediction.question
    if question.ranks > MOST_EXPLAINED:
        return prediction
    rivals = [one for one in others if one is not prediction and _cell(one.question) == _cell(question)]
    return replace(prediction, explanation=explain(prediction, rivals or _alternatives(question)))


def _cell(question: Question) -> tuple[str, int]:
    return question.cluster.name, question.ranks


def _alternatives(question: Question) -> list[Prediction]:
    if question.ranks == 1:
        return []
    found = []
    for strategy in parse_list(ALTERNATIVES):
        if strategy.name != question.strategy.name:
            try:
                found.append(predict(replace(question, strategy=strategy)))
            except GeartrainError:  # it cannot train this, and is no alternative
                continue
    return found


def _unseen_skew(question: Question) -> tuple[str, ...]:
    """A note where some rows are looked up more often than others, and prices know nothing of it."""
    kernels = (kernel for layer in question.workload.layers for kernel in layer.forward_kernels)
    if question.model.caches or not any(kernel.lookup and kernel.lookup.skew for kernel in kernels):
        return ()
    return (f"the skew of look-ups has no effect: {question.model} knows no cache, as --compute profile:v100 does",)
