"""Single: plain training in one process, without communication."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from geartrain.common.errors import StrategyError
from geartrain.core.strategy import Requirements, Roles
from geartrain.strategies.data_parallel.ddp import DDP, WholeModelStrategy

if TYPE_CHECKING:
    from geartrain.core.strategy_api import Context, StepHooks, Task, TrainingLoop


@dataclass(frozen=True, kw_only=True)
class Single(WholeModelStrategy):
    """Trains in a single process.

        w <- w - lr * g(w)        with the task's optimizer in place of the plain rule

    Costs no communication: a step is forward, backward and the optimizer update.

    Use it as the reference for all other strategies. It runs with one worker only, because several would train separate
    models. In your own loop, gradient accumulation is set with `attach(num_microbatches=...)`.

    Example:
        >>> str(Single())
        'single'
    """

    name = "single"
    summary = "one process, no communication"
    paper = DDP.paper
    requirements = Requirements(attachable=True)

    def roles(self, num_workers: int) -> Roles:
        require_single_worker(num_workers)
        return Roles()

    def samples_per_step(self, task: Task, batch: int) -> int:
        if task.kind:  # a graph task yields the whole graph
            return task.example_batch(batch).num_samples
        return batch

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        from geartrain.core.strategy_api import NoOpHooks

        require_single_worker(ctx.num_workers)
        self._reject_checkpointing_in_attach()
        return NoOpHooks()


def require_single_worker(num_workers: int) -> None:
    """Raise `StrategyError` unless there is exactly one worker."""
    if num_workers != 1:
        raise StrategyError(
            f"single trains in one process, not in {num_workers}: they would train separately.\n  use ddp"
        )
