"""Attaches a strategy to a third-party training loop, and saves and restores its state."""

from __future__ import annotations

import re
import shutil
import warnings
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

from geartrain.api import user_args
from geartrain.api.scripts import init
from geartrain.common.errors import StrategyError
from geartrain.common.write import report_write_errors
from geartrain.training.attach.attach import attach, attached
from geartrain.training.core.strategy import Strategy

STATE_FOLDER_SUFFIX = ".geartrain"
"""Suffix of the folder, next to or inside a library's checkpoint, that holds the strategy's state."""


class LibraryLoop:
    """Keeps a strategy attached from `begin` until `end`, or until `abort` after an error.

    Args:
        strategy: A `Strategy` or a string such as "diloco:period=50".
        skip_unused: See `geartrain.attach`.

    Attributes:
        strategy: The parsed strategy.
        optimizer: The optimizer to step with while the strategy is attached, otherwise None.
    """

    def __init__(self, strategy: str | Strategy, *, skip_unused: bool = False) -> None:
        self.strategy = user_args.resolve_strategy(strategy)
        self.optimizer: Optimizer | None = None
        self._skip_unused = skip_unused
        self._attach_context: AbstractContextManager[Optimizer] | None = None

    def begin(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        *,
        num_microbatches: int,
        last_backward: Callable[[], bool],
        uses_grad_scaler: bool,
        clips_gradients: bool = False,
    ) -> None:
        """Attach the strategy. Call on all workers once the initial weights and optimizer state are loaded.

        Args:
            model, num_microbatches, last_backward: See `geartrain.attach`.
            optimizers: The library's optimizers. There must be exactly one.
            uses_grad_scaler: Whether a gradient scaler may skip steps (float16 mixed precision).
            clips_gradients: Whether the library clips gradients before each step.
        """
        if len(optimizers) != 1:
            raise StrategyError(
                f"{self.strategy.name} follows one optimizer, and the model has {len(optimizers)}.\n"
                "  train all parameters with one optimizer, in groups if they need options of their own"
            )
        ctx = init()
        attach_context = attach(
            self.strategy,
            model,
            optimizers[0],
            ctx,
            num_microbatches=num_microbatches,
            skip_unused=self._skip_unused,
            last_backward=last_backward,
        )
        self.optimizer, self._attach_context = attach_context.__enter__(), attach_context
        self._ctx, self._model = ctx, model
        reason = (
            self._incompatibility_reason(uses_grad_scaler=uses_grad_scaler, clips_gradients=clips_gradients)
            if ctx.num_workers > 1
            else None
        )
        if reason:
            self.abort()
            raise StrategyError(reason)

    def _incompatibility_reason(self, *, uses_grad_scaler: bool, clips_gradients: bool) -> str | None:
        """Return why the strategy conflicts with gradient scaling or clipping, or None if it does not."""
        step_hooks, name = attached(self._attached_optimizer), self.strategy.name
        if uses_grad_scaler and (step_hooks.owns_step or not step_hooks.sums_gradients):
            return (
                f"{name} does not work with float16 mixed precision: a gradient scaler skips steps by the gradients "
                "that it sees, and here those are not the same on all workers.\n"
                "  use bfloat16 mixed precision, or a strategy that averages gradients, like synchronous"
            )
        if clips_gradients and step_hooks.defers_updates:
            return (
                f"{name} has no gradients of all workers before the step, so clipping them would have no effect.\n"
                "  turn off gradient clipping (Lightning: gradient_clip_val=None; Trainer: max_grad_norm=0), or use a "
                "strategy like synchronous"
            )
        return None

    @property
    def _attached_optimizer(self) -> Optimizer:
        assert self.optimizer is not None, "a strategy is attached"
        return self.optimizer

    def apply_pending_updates(self) -> None:
        """Apply deferred updates before evaluation or checkpointing. Call on all workers at the same point."""
        if self.optimizer is not None:
            attached(self.optimizer).apply_pending_updates()

    def end(self) -> None:
        """Complete in-flight communication and detach the strategy. All workers then have the same model."""
        attach_context, self._attach_context = self._attach_context, None
        if attach_context is not None:
            attach_context.__exit__(None, None, None)
        self.optimizer = None

    def abort(self) -> None:
        """Detach the strategy after a failure, without communicating. Does nothing after `end`."""
        attach_context, self._attach_context, self.optimizer = self._attach_context, None, None
        if attach_context is not None:
            error = RuntimeError("training has broken off")
            attach_context.__exit__(RuntimeError, error, None)

    # --- checkpoints ------------------------------------------------------------------------------------------------

    def save(self, folder: Path) -> None:
        """Save each worker's strategy state in `folder`. Call on all workers at the same point.

        The library's checkpoint holds only worker 0's model and optimizer. If replicas diverge between
        synchronizations, each worker also saves its own here.
        """
        if self.optimizer is None:
            return
        from geartrain.training.checkpoint.serialization import (
            write_state,  # as slow to import as PyTorch itself
        )

        step_hooks = attached(self.optimizer)
        state: dict[str, Any] = {"attachment": step_hooks.state_dict()}
        if not state["attachment"]:
            return
        if not step_hooks.sums_gradients:
            state.update(model=self._model.state_dict(), optimizer=self._attached_optimizer.state_dict())
        ctx = self._ctx
        with report_write_errors(folder):
            folder.mkdir(parents=True, exist_ok=True)
            for old in folder.iterdir():
                rank, num_workers = _parse_rank_and_size(old)
                if rank == ctx.rank or (ctx.rank == 0 and num_workers != ctx.num_workers):
                    shutil.rmtree(old, ignore_errors=True)
        write_state(folder / f"worker-{ctx.rank}-of-{ctx.num_workers}", state)

    def load(self, folder: Path) -> None:
        """Restore the state written by `save`, resharding it if the number of workers has changed.

        Call on all workers at the same point, after the library has restored the model and optimizer.
        """
        if self.optimizer is None:
            return
        state_folders = sorted(folder.iterdir(), key=_parse_rank_and_size) if folder.is_dir() else []
        if not state_folders:
            if attached(self._attached_optimizer).state_dict():
                warnings.warn(
                    f"there is no state of {self.strategy.name} in {str(folder)!r}, so the strategy restarts from "
                    "the weights of the checkpoint",
                    stacklevel=2,
                )
            return
        if len(state_folders) != _parse_rank_and_size(state_folders[0])[1]:
            raise StrategyError(
                f"{str(folder)!r} has the state of {len(state_folders)} of "
                f"{_parse_rank_and_size(state_folders[0])[1]} workers; copy those of all "
                "machines into it, or move it away to restart the strategy from the weights of the checkpoint"
            )
        states = _LazyStrategyStates(state_folders)
        ctx = self._ctx
        if len(state_folders) == ctx.num_workers:
            state = states[ctx.rank]
        else:
            state = self.strategy.reshard_state(states, ctx.rank, ctx.num_workers)
        if "model" in state:
            self._model.load_state_dict(state["model"])
            self._attached_optimizer.load_state_dict(state["optimizer"])
        attached(self._attached_optimizer).load_state_dict(state["attachment"])


class _LazyStrategyStates(Sequence[dict[str, Any]]):
    """The saved strategy states of all workers, each read from disk on access."""

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders = folders

    def __len__(self) -> int:
        return len(self._folders)

    def __getitem__(self, worker: Any) -> Any:
        from geartrain.training.checkpoint.serialization import read_state  # slow to import

        return read_state(self._folders[worker])


def _parse_rank_and_size(folder: Path) -> tuple[int, int]:
    """Return `(rank, num_workers)` from a state folder's name, or `(-1, -1)` if it does not match."""
    match = re.fullmatch(r"worker-(\d+)-of-(\d+)", folder.name)
    return (int(match[1]), int(match[2])) if match else (-1, -1)
