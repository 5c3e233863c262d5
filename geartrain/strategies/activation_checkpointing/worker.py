"""The ordinary training step with activation checkpointing, for strategies that keep the whole model on each worker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.hooks import StepHooks, TrainingLoop
from geartrain.core.layout import single_rank_layout
from geartrain.core.model.side_effects import preserve_numeric_attributes, preserved_buffers
from geartrain.core.optim.shardability import is_optimizer_shardable
from geartrain.core.options.choices import ActivationCheckpoint
from geartrain.core.task.batch import Batches
from geartrain.core.task.definition import Task
from geartrain.core.task.rng import fork_rng
from geartrain.core.task_worker import TaskWorker
from geartrain.core.worker import StepResult
from geartrain.strategies.activation_checkpointing.recomputation import apply_activation_checkpointing

_PROBE_BATCH_SIZE = 2  # the smallest that batch norm accepts


class CheckpointingWorker(TaskWorker):
    """A `TaskWorker` that checkpoints the same blocks as a parallel layout does."""

    def __init__(
        self,
        ctx: Context,
        task: Task,
        attach: Callable[[Context, TrainingLoop], StepHooks],
        num_microbatches: int,
        mode: ActivationCheckpoint,
    ) -> None:
        super().__init__(ctx, task, attach, num_microbatches=num_microbatches)
        # A deferred update runs inside a block's forward pass. Selective checkpointing would save the optimizer's
        # matmuls there, and hand them to the recomputation as the block's own.
        updates_inside_blocks = self._deferring_hooks is not None
        optimizer = self._optimizer.optimizer
        if mode == "selective" and updates_inside_blocks and not is_optimizer_shardable(optimizer, "element"):
            raise StrategyError(
                "activation_checkpoint=selective needs an element-wise optimizer if updates are deferred to the next "
                f"forward pass, but got {type(optimizer).__name__}.\n  give activation_checkpoint=full, or use ddp"
            )
        self._checkpointing = BlockCheckpointing(task, self.model, mode, ctx.device)

    def step(self, batches: Batches) -> StepResult:
        with self._checkpointing.applied():
            return super().step(batches)


class BlockCheckpointing:
    """Checkpoints the blocks of a task's whole model for the duration of a step."""

    def __init__(self, task: Task, model: nn.Module, mode: ActivationCheckpoint, device: torch.device) -> None:
        self._model = model
        self._layout = single_rank_layout(mode)
        self._blocks: list[str] = []
        for block in task.sharding_blocks(self._model):
            self._blocks.extend(block.modules)
        self._changed_buffers = self._find_changed_buffers(task, device)

    @untimed()
    def _find_changed_buffers(self, task: Task, device: torch.device) -> list[str]:
        """Return the buffers that a forward pass updates. Recomputation must see their earlier values."""
        if not list(self._model.buffers()):
            return []
        with (
            fork_rng(0),
            torch.no_grad(),
            preserve_numeric_attributes(self._model),
            preserved_buffers(self._model) as changed,
        ):
            task.compute_loss(self._model, task.example_batch(_PROBE_BATCH_SIZE).to(device))
        return changed

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Recompute the blocks in backward, for each forward pass inside this context."""
        # Between steps the model is left as the user built it: a copy of a wrapped block would call the original.
        modules = [self._model.get_submodule(name) for name in self._blocks]
        own_forwards = [vars(module).get("forward") for module in modules]
        apply_activation_checkpointing(self._model, self._blocks, self._layout, self._changed_buffers)
        try:
            yield
        finally:
            for module, forward in zip(modules, own_forwards, strict=True):
                vars(module).pop("forward", None)
                if forward is not None:
                    module.forward = forward
