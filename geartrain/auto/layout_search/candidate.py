"""`PredictedLayout`, and the score by which predictions are ranked."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.auto.layout_search.space import CandidateLayout
from geartrain.simulator.prediction.prediction import Prediction

TIGHT_FIT_PENALTY = 1.15
"""A configuration that barely fits in memory may fail in practice, so it must be this much faster to be chosen."""


def ranking_score(prediction: Prediction) -> float:
    """Return the seconds per sample, with a penalty if memory is tight."""
    seconds = prediction.step_time / prediction.spec.batch
    if prediction.verdict == "tight":
        return seconds * TIGHT_FIT_PENALTY
    return seconds


@dataclass(frozen=True, kw_only=True)
class PredictedLayout:
    """A layout that fits in memory, and the prediction of its step."""

    layout: CandidateLayout
    prediction: Prediction

    @property
    def ranking_score(self) -> float:
        return ranking_score(self.prediction)
