"""The base class of the papers that are a setting of `ddp`'s options."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.training.core.strategy import Equivalence, SearchSpace


@dataclass(frozen=True, kw_only=True)
class DDPPreset(DDP):
    """`DDP` with other defaults. It accepts all options of `DDP`, but not its searches and its equivalences."""

    search_space: ClassVar[SearchSpace] = {}

    def equivalences(self) -> tuple[Equivalence, ...]:
        return ()
