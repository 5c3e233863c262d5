"""Per-step RNG seeding and synchronized batch norm around a worker's training steps."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from geartrain.common.seeding import derive_seed
from geartrain.training.core.context import Context
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.sync_batch_norm import SyncBatchNormMode, list_data_parallel_groups
from geartrain.training.task.definition import Task
from geartrain.training.task.rng import seed_rng


class StepRngAndSyncBatchNorm:
    """Seeds each step, and synchronizes batch norm if the task asks for it. Create it on all workers together.

    The random numbers of a step depend only on the run's seed, the worker's data shard and the step number. So they
    stay correct after resuming with another layout, where saved generator states would not.
    """

    def __init__(self, ctx: Context, strategy: Strategy, task: Task) -> None:
        self._seed = ctx.seed
        self._stream = None if ctx.uses_meta_tensors else strategy.data_shard(ctx.rank, ctx.num_workers)[0]
        self._mode: AbstractContextManager[Any] = nullcontext()
        if task.sync_batch_norm:
            self._mode = SyncBatchNormMode(ctx, list_data_parallel_groups(strategy, ctx.num_workers))

    def __call__(self, step: int) -> AbstractContextManager[Any]:
        """Seed the global generators for `step`, and return the context in which to call `Worker.step`."""
        if self._stream is not None:
            seed_rng(derive_seed(self._seed, self._stream, f"step {step}"))
        return self._mode
