"""Times how long the first steps wait for their gradients, for a hint on slow links."""

from __future__ import annotations

import logging
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from torch import nn

from geartrain.core.clock import Stopwatch
from geartrain.core.context import Context

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task

logger = logging.getLogger(__name__)

_TIMED_STEPS = 5


@dataclass(frozen=True, kw_only=True)
class StepSplit:
    """The seconds of a step in which a worker computes, and those in which it only waits for the exchange."""

    compute: float
    communication: float
    on_gpu: bool

    @property
    def is_mostly_communication(self) -> bool:
        return self.communication > self.compute


@runtime_checkable
class GivesHint(Protocol):
    """A `Strategy` that knows of a faster one for slow links."""

    def hint(
        self, model: nn.Module, split: StepSplit, num_workers: int, task: Task | None = None, steps: int | None = None
    ) -> str | None:
        """Return what the other one would gain, or None if that is little."""


class ExchangeTimer:
    """Logs a hint once. It times only the first few steps, and sends nothing.

    Args:
        get_hint: Returns the text. That may take seconds.
        patience: The seconds of waiting after which the hint is worth that.
    """

    def __init__(self, ctx: Context, get_hint: Callable[[StepSplit], str | None], patience: float) -> None:
        self._ctx = ctx
        self._get_hint = get_hint
        self._patience = patience
        self._compute = ctx.stopwatch()
        self._compute_times: list[Stopwatch] = []
        self._waits: list[Stopwatch] = []
        self._num_steps = 0
        self._is_done = False

    def time_wait(self, wait: Callable[[], None]) -> None:
        """Call `wait`, which blocks until the step's gradients have arrived."""
        self._num_steps += 1
        if len(self._waits) == _TIMED_STEPS:
            wait()
            self._hint_if_due()
            return
        waiting = self._ctx.stopwatch()
        if self._compute.is_running:  # the first step has no beginning
            self._compute.stop()
            self._compute_times.append(self._compute)
            self._waits.append(waiting)
        waiting.start()
        wait()
        waiting.stop()
        self._compute = self._ctx.stopwatch()
        self._compute.start()

    def _hint_if_due(self) -> None:
        if self._is_done:
            return
        split = StepSplit(
            compute=statistics.median(map(float, self._compute_times)),
            communication=statistics.median(map(float, self._waits)),
            on_gpu=self._ctx.has_own_gpu,
        )
        if not split.is_mostly_communication:
            self._is_done = True
        elif self._num_steps * split.communication >= self._patience:
            self._is_done = True
            text = self._get_hint(split)
            if text is not None:
                logger.warning("note: %s", text)
