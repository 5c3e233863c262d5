"""The ordinary training step with activation checkpointing, for strategies that keep the whole model on each worker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from geartrain.distributed.parallel.layout.activation_checkpointing import apply_activation_checkpointing
from geartrain.distributed.parallel.side_effects import preserve_numeric_attributes, preserved_buffers
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.perf.layout import ActivationCheckpoint, single_rank_layout
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import StepHooks, TrainingLoop
from geartrain.training.core.task_worker import TaskWorker
from geartrain.training.core.worker import StepResult
from geartrain.training.task.batch import Batches
from geartrain.training.task.definition import Task
from geartrain.training.task.rng import fork_rng

_PROBE_BATCH_SIZE = 2  # the smallest that batch norm accepts


class CheckpointingWorker(TaskWorker):
    """A `TaskWorker` that checkpoints the same blocks as a parallel layout does."""

    def __init__(
        self,
        ctx: Context,
        task: Task,
        attach: Callable[[Context, TrainingLoop], StepHooks],
        num_microbatches: int | None,
        mode: ActivationCheckpoint,
    ) -> None:
        super().__init__(ctx, task, attach, num_microbatches=num_microbatches)
        self._layout = single_rank_layout(mode)
        self._blocks: list[str] = []
        for block in task.sharding_blocks(self.model):
            self._blocks.extend(block.modules)
        self._changed_buffers = self._find_changed_buffers(task, ctx.device)

    @uncharged()
    def _find_changed_buffers(self, task: Task, device: torch.device) -> list[str]:
        """Return the buffers that a forward pass updates. Recomputation must see their earlier values."""
        if not list(self.model.buffers()):
            return []
        with (
            fork_rng(0),
            torch.no_grad(),
            preserve_numeric_attributes(self.model),
            preserved_buffers(self.model) as changed,
        ):
            task.compute_loss(self.model, task.example_batch(_PROBE_BATCH_SIZE).to(device))
        return changed

    def step(self, batches: Batches) -> StepResult:
        with self._checkpointed_blocks():
            return super().step(batches)

    @contextmanager
    def _checkpointed_blocks(self) -> Iterator[None]:
        # Between steps the model is left as the user built it: a copy of a wrapped block would call the original.
        modules = [self.model.get_submodule(name) for name in self._blocks]
        own_forwards = [vars(module).get("forward") for module in modules]
        apply_activation_checkpointing(self.model, self._blocks, self._layout, self._changed_buffers)
        try:
            yield
        finally:
            for module, forward in zip(modules, own_forwards, strict=True):
                vars(module).pop("forward", None)
                if forward is not None:
                    module.forward = forward
