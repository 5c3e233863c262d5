"""The settings of an asynchronous parameter server."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

from geartrain.common.errors import StrategyError
from geartrain.training.core.strategy import Strategy

StalePolicy = Literal["drop", "block"]


@dataclass(frozen=True, kw_only=True)
class AsyncServerConfig:
    """Update and reply policy of an asynchronous parameter server.

    Attributes:
        grads_per_update: Number of gradients averaged in one update.
        max_staleness: Bound on staleness in updates, or None for no bound.
        on_stale: Whether the bound is enforced by dropping gradients or by blocking.
        blocking: Whether the server waits for each reply to be sent. Otherwise it sends a copy, overlapped with later
            updates. Replies are always sequential: concurrent ones would share the link and keep their workers pushing
            at the same time.
    """

    grads_per_update: int
    max_staleness: int | None = None
    on_stale: StalePolicy = "drop"
    blocking: bool = False

    def staleness_bound(self, num_workers: int) -> int:
        """Return the largest gradient staleness to expect, in server updates.

        This is `max_staleness` if set, and otherwise the staleness that results when workers take turns.
        """
        if self.max_staleness is not None:
            return self.max_staleness
        return self._round_robin_staleness(num_workers)

    def _round_robin_staleness(self, num_workers: int) -> int:
        return math.ceil(num_workers / self.grads_per_update) - 1

    def check(self, strategy: Strategy, num_workers: int) -> AsyncServerConfig:
        """Return self, or raise `StrategyError` if these settings are infeasible for `num_workers`."""
        grads_per_update = self.grads_per_update
        bound = self.max_staleness
        if grads_per_update > num_workers:
            raise StrategyError(
                f"{strategy.name}: grads_per_update={grads_per_update} waits for more gradients than {num_workers} "
                "worker(s) can have in flight.\n"
                f"  use grads_per_update={num_workers} or less, or grads_per_update=none for all"
            )
        min_staleness = self._round_robin_staleness(num_workers)
        if self.on_stale == "block" and bound is not None and bound < min_staleness:
            raise StrategyError(
                f"{strategy}: with {num_workers} workers and {grads_per_update} gradient(s) per update, "
                f"the first gradients are up to {min_staleness} updates old, "
                f"so blocking cannot enforce a staleness bound of {bound}.\n"
                f"  use max_staleness={min_staleness}, or on_stale=drop"
            )
        return self
