"""The step hooks of local SGD."""

from __future__ import annotations

from typing import Any

from geartrain.distributed.averaging.periodic_hooks import AveragingHooks
from geartrain.distributed.averaging.synchronous_start import SynchronousStart
from geartrain.distributed.gradient_exchange.sync_schedule import PeriodicSchedule
from geartrain.training.strategy_api import Context, TrainingLoop


class LocalSGDHooks(AveragingHooks):
    """All-reduces the gradients during warm-up, and afterwards averages the models periodically."""

    def __init__(self, ctx: Context, loop: TrainingLoop, *, period: int, warmup: int, weights: str) -> None:
        super().__init__(ctx, loop, PeriodicSchedule(period=period, start=warmup))
        self._has_equal_weights = weights == "equal"
        self._num_workers = ctx.num_workers
        self._start = SynchronousStart(ctx, loop, warmup)

    def after_backward(self) -> None:
        if self._has_equal_weights:
            weight = 1 / self._num_workers
        else:
            weight = self._loop.batch_weight()
        if self._start.is_active:
            self._start.average_gradients(weight)
        else:
            self._average.record_step(weight)

    def after_step(self) -> None:
        if self._start.is_active:
            # The models are still equal, so the base class, which would mark them as different, is skipped.
            self._step += 1
            self._start.advance_to(self._step)
            return
        super().after_step()
        if self._schedule.should_start(self._step):
            self.finish()  # a blocking average, like the one that ends training

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._start.advance_to(self._step)
