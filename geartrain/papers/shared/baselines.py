"""Relates a paper's strategy to that of another paper, which may have been removed."""

from __future__ import annotations

from geartrain.compare.conformance.claims import Equivalence
from geartrain.core.strategy import Strategy
from geartrain.strategies import STRATEGY_REGISTRY, parse


def equals_baseline(special_case: Strategy, baseline: str, num_workers: int | None = None) -> list[Equivalence]:
    """Return the equivalence of `special_case` and `baseline`, or none if that strategy is not registered."""
    if baseline.partition(":")[0] not in STRATEGY_REGISTRY:
        return []
    return [Equivalence(special_case, "equals", parse(baseline), num_workers=num_workers)]
