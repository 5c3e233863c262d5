"""Checks that a strategy averages its workers, without knowing its update rule.

Workers that compute the same gradient have nothing to tell each other, so their number must not change how far the
model moves. A sum in place of the mean multiplies that distance by their number.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from functools import cache

from geartrain.common.errors import PlacementError, StrategyError
from geartrain.compare.conformance.reference import l2_distance
from geartrain.compare.conformance.report import CheckOutcome
from geartrain.compare.conformance.weight_capture import Weights

# Twice the workers give 2 for a sum, and 0.5 for a second division. Averaging a codec's noise gives 0.71 at the least.
_MIN_RATIO = 0.6
_MAX_RATIO = 1.5


def check_averaging(
    train: Callable[[int], tuple[Weights, Weights]], parameters: Collection[str], workers: int
) -> CheckOutcome:
    """Compare how far the `parameters` move with `workers`, and with one worker or else with twice as many.

    One worker is cheaper, but may skip a codec that changes the size of the update.

    Args:
        train: Returns the weights before and after a period, for a number of workers that all compute the same batch.
    """

    @cache
    def distance(count: int) -> float:
        before, after = train(count)
        return math.hypot(*(l2_distance(after[name], before[name]) for name in parameters))

    pairs = [(1, workers)] if workers > 1 else []
    for few, many in [*pairs, (workers, 2 * workers)]:
        try:
            if not distance(few):
                continue
            ratio = distance(many) / distance(few)
        except (PlacementError, StrategyError):  # its options, or the cluster, fix the number of workers
            continue
        subject = (
            f"with the same batch on every worker, {many} workers move the model {ratio:.2g} times as far as {few}"
        )
        if _MIN_RATIO <= ratio <= _MAX_RATIO:
            return CheckOutcome("passed", subject)
        if few == workers:
            mistake = "sums its workers instead of averaging them" if ratio > 1 else "divides by their number twice"
            advice = "If that is its rule, set `averages_workers = False` in its Claims."
            return CheckOutcome("differs", f"{subject}\n  It probably {mistake}. {advice}")
    return CheckOutcome("skipped", "it cannot be compared with another number of workers")
