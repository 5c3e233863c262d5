"""The base class that adds activation checkpointing to a strategy that is defined by its step hooks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from geartrain.common.errors import StrategyError
from geartrain.core.options.fields import AccumulationOptions
from geartrain.core.strategy import Strategy
from geartrain.strategies.options import CheckpointOptions

if TYPE_CHECKING:
    from torch import nn

    from geartrain.core.strategy_api import Context, Service, StepHooks, Task, TaskWorker, TrainingLoop


@dataclass(frozen=True, kw_only=True)
class CheckpointingStrategy(AccumulationOptions, CheckpointOptions, Strategy):
    """Base class of strategies that train the whole model in the ordinary step, with optional checkpointing.

    A subclass calls `_reject_checkpointing_in_attach` in `attach`.
    """

    def bind(self, ctx: Context, task: Task) -> TaskWorker | Service:
        return self.bind_worker(ctx, task)

    def bind_worker(self, ctx: Context, task: Task) -> TaskWorker:
        """Create the worker of a rank that trains."""
        return self._create_worker(ctx, task, replace(self, activation_checkpoint="none").attach)

    def _create_worker(
        self, ctx: Context, task: Task, attach: Callable[[Context, TrainingLoop], StepHooks]
    ) -> TaskWorker:
        from geartrain.core.strategy_api import TaskWorker
        from geartrain.strategies.activation_checkpointing.worker import CheckpointingWorker

        if self.activation_checkpoint == "none":
            return TaskWorker(ctx, task, attach, num_microbatches=self.num_microbatches)
        return CheckpointingWorker(ctx, task, attach, self.num_microbatches, self.activation_checkpoint)

    @contextmanager
    def prepare_user_model(self, model: nn.Module) -> Iterator[Strategy]:
        if self.activation_checkpoint == "none":
            yield self
            return
        from geartrain.strategies.activation_checkpointing.recomputation import checkpointed_user_model

        with checkpointed_user_model(model, self.activation_checkpoint):
            yield replace(self, activation_checkpoint="none")

    def _reject_checkpointing_in_attach(self) -> None:
        """Raise `StrategyError` if `activation_checkpoint` is set, which step hooks cannot apply."""
        if self.activation_checkpoint != "none":
            raise StrategyError(
                f"{self.name}: activation_checkpoint={self.activation_checkpoint} does not apply inside another "
                "strategy.\n  give it to the outer one, such as parallel"
            )
