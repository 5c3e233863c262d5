"""Finds who takes part in the leaderboard, and reads their records."""

from __future__ import annotations

from functools import cache

from geartrain.papers.readme import paper_names, read_readme
from geartrain.papers.shared.leaderboard.board import Leaderboard
from geartrain.papers.shared.leaderboard.method import PREDICTED_METHODS, TRAINED_METHODS, RankedMethod


@cache
def recorded_leaderboard() -> Leaderboard:
    """Return the results of the core's methods, and of those that the papers' READMEs enter. This runs nothing."""
    trained = list(TRAINED_METHODS)
    predicted = list(PREDICTED_METHODS)
    for name in paper_names():
        readme = read_readme(name)
        trained += [RankedMethod.of(space, readme.model_families) for space in readme.trained_methods]
        predicted += [RankedMethod.of(space, readme.model_families) for space in readme.predicted_methods]
    return Leaderboard(trained, predicted)
