"""The server's update rule of asynchronous SGD."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.distributed.gradient_exchange.sharded_optimizer import FlatShardOptimizer
from geartrain.training.strategy_api import Stateful


class StalenessScaledUpdate(Stateful):
    """Steps the task's optimizer with a learning rate that depends on staleness."""

    saved = ("_optimizer", "_updates")

    def __init__(self, lr_schedule: str, optimizer: FlatShardOptimizer, max_staleness: int) -> None:
        self._lr_schedule = lr_schedule
        self._optimizer = optimizer
        self._max_staleness = max_staleness
        self._updates = 0
        _, self.gradient = optimizer.shards[0]

    def apply(self, staleness: Sequence[int]) -> None:
        self._updates += 1
        self._optimizer.clip_and_step(self._lr_factor(max(staleness)))

    def advance_lr_schedule(self) -> None:
        self._optimizer.advance_lr_schedule()

    def _lr_factor(self, oldest: int) -> float:
        """Return the learning rate multiplier for an update whose stalest gradient is `oldest` updates old."""
        if self._lr_schedule == "constant":
            return 1.0
        if self._lr_schedule == "per_update":
            return 1 / max(1, oldest)
        factor = 1 / (1 + self._max_staleness)
        if self._lr_schedule == "decaying":
            factor /= self._updates
        return factor
