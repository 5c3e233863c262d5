"""`SearchSpace`: the options of a strategy that `auto`, `compare --search` and the papers' experiments tune."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import ClassVar

from geartrain.simulator.descriptions import StrategyDescription

OptionValues = Mapping[str, Sequence[object]]
"""The values to try, by the name of the option."""


class SearchSpace(StrategyDescription):
    """What to try for a strategy. Look it up with `SearchSpace.of(strategy)`; register one with `describes`.

    A strategy without an analytical cost model takes part in `compare --search` only if it has its own search space.

    Attributes:
        options: The values to try for each option, as the constructor takes them, from the mildest to the one that
            changes learning most. `auto` and the papers' tuning try only those that keep the strategy exact.
    """

    group = "geartrain.search_spaces"
    misplaced_members: ClassVar[Mapping[str, str]] = {"search_space": "options"}

    options: ClassVar[OptionValues] = {}

    def refinements(self, steps: float) -> Sequence[Mapping[str, object]]:
        """Return sets of option values that may learn better without making a step faster, the most promising first.

        No prediction can rank them, so `compare --search` tries them on the leaders of its race, like learning rates.

        Args:
            steps: How many steps exact training needs.
        """
        return []
