"""The base hooks of strategies that train locally and average their models."""

from __future__ import annotations

from typing import ClassVar

from geartrain.distributed.averaging.model_average import ModelAverage
from geartrain.distributed.gradient_exchange.sync_schedule import PeriodicSchedule
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import StepHooks, TrainingLoop


class AveragingHooks(StepHooks):
    """Base hooks of local-SGD strategies, which count steps and average the workers' models when training ends.

    Subclasses add the periodic averaging.
    """

    saved: ClassVar[tuple[str, ...]] = ("_step", "_models_differ", "_average")

    def __init__(
        self,
        ctx: Context,
        loop: TrainingLoop,
        schedule: PeriodicSchedule,
        *,
        keep_sent: bool = False,
        normalize: bool = False,
    ) -> None:
        self._loop = loop
        self._schedule = schedule
        self._average = ModelAverage(ctx, trainable_parameters(loop.model), keep_sent=keep_sent, normalize=normalize)
        self._step = 0
        self._models_differ = False

    def after_backward(self) -> None:
        self._average.record_step(self._loop.batch_weight())

    def after_step(self) -> None:
        self._step += 1
        self._models_differ = True

    @property
    def needs_load_hook(self) -> bool:
        return self._schedule.delay > 0

    def on_weights_loaded(self) -> None:
        self._average.discard_in_flight()

    def wait_for_transfers(self) -> None:
        self._average.wait()

    def finish(self) -> None:
        """Replace all models with their average, discarding any stale one in flight."""
        if self._models_differ:
            self._average.discard_in_flight()
            self._average.average_now()
            self._average.copy_to_model()
            self._models_differ = False
