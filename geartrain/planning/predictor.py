"""Predictions for the planner."""

from __future__ import annotations

from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.planning.types import PlanRequest


class Predictor(LayoutPredictor):
    """A `LayoutPredictor` whose request also has the planner's constraints."""

    request: PlanRequest
