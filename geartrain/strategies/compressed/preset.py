"""The base class of the papers that are a setting of `ddp`'s options."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.strategies.data_parallel.ddp import DDP


@dataclass(frozen=True, kw_only=True)
class DDPPreset(DDP):
    """`DDP` with other defaults. It accepts all options of `DDP`, but not its searches and its equivalences."""

    delay_looks_ahead = False
