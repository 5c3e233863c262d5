"""`SearchSpace`: the options of a strategy that `plan` and `compare --search` tune."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import ClassVar

from geartrain.core.strategy import Strategy
from geartrain.simulator.descriptions import StrategyDescription
from geartrain.simulator.workload.spec import Workload

OptionValues = Mapping[str, Sequence[object]]
"""The values to try, by the name of the option."""


class SearchSpace(StrategyDescription):
    """What to try for a strategy. Look it up with `SearchSpace.of(strategy)`; register one with `describes`.

    A strategy without an analytical cost model takes part in `compare --search` only if it has its own search space.

    Attributes:
        options: The values to try for each option, as the constructor takes them, from the mildest to the one that
            changes learning most. `plan` and the papers' tuning try only those that keep the strategy exact.
        plan_order: `plan` tries strategies and searches in ascending order. Of equally fast ones, it takes the first.
    """

    group = "geartrain.search_spaces"
    misplaced_members: ClassVar[Mapping[str, str]] = {
        "search_space": "options",
        "search_starts": "starts",
        "plan_order": "plan_order",
    }

    options: ClassVar[OptionValues] = {}
    plan_order: ClassVar[int] = 0

    def starts(self, workload: Workload, num_workers: int) -> Sequence[Strategy]:
        """Return the configurations from which `plan` tunes `options`, or none if the strategy cannot help."""
        return [self.strategy]

    def refinements(self, steps: float) -> Sequence[Mapping[str, object]]:
        """Return sets of option values that may learn better without making a step faster, the most promising first.

        No prediction can rank them, so `compare --search` tries them on the leaders of its race, like learning rates.

        Args:
            steps: How many steps exact training needs.
        """
        return []
