"""A strategy in a loop that a library runs: begun, ended, saved and restored at the points that the library names."""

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

from geartrain.api import given
from geartrain.api.scripts import init
from geartrain.common.errors import StrategyError
from geartrain.common.write import writing
from geartrain.training.attach.attach import attach, attached
from geartrain.training.core.strategy import Strategy

FOLDER = ".geartrain"
"""Ends the name of the folder that stands beside a library's checkpoint, or in it."""


class LibraryLoop:
    """The strategy of one training run, from `begin` to `end` or, after an error, `leave`.

    Args:
        strategy: in text ("diloco:period=50") or a value.
        skip_unused: as of `geartrain.attach`.

    Attributes:
        strategy: the value.
        optimizer: the one to step with while a strategy is attached; else None.
    """

    def __init__(self, strategy: str | Strategy, *, skip_unused: bool = False) -> None:
        self.strategy = given.the_strategy(strategy)
        self.optimizer: Optimizer | None = None
        self._skip_unused = skip_unused
        self._block: AbstractContextManager[Optimizer] | None = None

    def begin(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        *,
        accumulate: int,
        last_backward: Callable[[], bool],
        scaled: bool,
        clips: bool = False,
    ) -> None:
        """Attach the strategy; all workers at the same point, when weights and optimizer are what training begins with.

        Args:
            model, accumulate, last_backward: as of `geartrain.attach`.
            optimizers: of the library's loop; the strategy needs exactly one.
            scaled: whether a gradient scaler decides which steps are taken (mixed precision with float16).
            clips: whether the library clips gradients before each step.
        """
        if len(optimizers) != 1:
            raise StrategyError(
                f"{self.strategy.name} follows one optimizer, and the model has {len(optimizers)}.\n"
                "  train all parameters with one optimizer, in groups if they need options of their own"
            )
        ctx = init()
        block = attach(
            self.strategy,
            model,
            optimizers[0],
            ctx,
            num_microbatches=accumulate,
            skip_unused=self._skip_unused,
            last_backward=last_backward,
        )
        self.optimizer, self._block = block.__enter__(), block
        self._ctx, self._model = ctx, model
        refusal = self._refusal(scaled=scaled, clips=clips) if ctx.num_workers > 1 else None
        if refusal:
            self.leave()
            raise StrategyError(refusal)

    def _refusal(self, *, scaled: bool, clips: bool) -> str | None:
        """Why the strategy would not do what the library was asked for."""
        attachment, name = attached(self._stepper), self.strategy.name
        if scaled and (attachment.owns_step or not attachment.sums_gradients):
            return (
                f"{name} does not work with float16 mixed precision: a gradient scaler skips steps by the gradients "
                "that it sees, and here those are not the same on all workers.\n"
                "  use bfloat16 mixed precision, or a strategy that averages gradients, like synchronous"
            )
        if clips and attachment.applies_late:
            return (
                f"{name} has no gradients of all workers before the step, so clipping them would have no effect.\n"
                "  turn off gradient clipping (Lightning: gradient_clip_val=None; Trainer: max_grad_norm=0), or use a "
                "strategy like synchronous"
            )
        return None

    @property
    def _stepper(self) -> Optimizer:
        assert self.optimizer is not None, "a strategy is attached"
        return self.optimizer

    def apply_pending_updates(self) -> None:
        """Bring the model up to date for an evaluation or a checkpoint; all workers at the same point."""
        if self.optimizer is not None:
            attached(self.optimizer).apply_pending_updates()

    def end(self) -> None:
        """Training is complete: what is in flight arrives, and all workers have the same model."""
        block, self._block = self._block, None
        if block is not None:
            block.__exit__(None, None, None)
        self.optimizer = None

    def leave(self) -> None:
        """Training has broken off: nothing is sent any more. Does nothing after `end`."""
        block, self._block, self.optimizer = self._block, None, None
        if block is not None:
            broken = RuntimeError("training has broken off")
            block.__exit__(RuntimeError, broken, None)

    # --- checkpoints ------------------------------------------------------------------------------------------------

    def save(self, folder: Path) -> None:
        """Each worker writes what it needs to go on; all workers at the same point.

        The library's checkpoint has model and optimizer of worker 0. Where workers have models of their own between two
        averages, each saves its own here.
        """
        if self.optimizer is None:
            return
        from geartrain.training.checkpoint.serialization import (
            write_state,  # which takes as long to load as PyTorch itself
        )

        attachment = attached(self.optimizer)
        state: dict[str, Any] = {"attachment": attachment.state_dict()}
        if not state["attachment"]:
            return
        if not attachment.sums_gradients:
            state.update(model=self._model.state_dict(), optimizer=self._stepper.state_dict())
        ctx = self._ctx
        with writing(folder):
            folder.mkdir(parents=True, exist_ok=True)
            for old in folder.iterdir():
                number, total = _numbers(old)
                if number == ctx.rank or (ctx.rank == 0 and total != ctx.num_workers):
                    shutil.rmtree(old, ignore_errors=True)
        write_state(folder / f"worker-{ctx.rank}-of-{ctx.num_workers}", state)

    def load(self, folder: Path) -> None:
        """Go on from what `save` wrote, also with another number of workers; all workers at the same point.

        Model and optimizer have been loaded from the library's checkpoint before.
        """
        if self.optimizer is None:
            return
        saved = sorted(folder.iterdir(), key=_numbers) if folder.is_dir() else []
        if not saved:
            if attached(self._stepper).state_dict():
                warnings.warn(
                    f"there is no state of {self.strategy.name} in {str(folder)!r}, so the strategy restarts from "
                    "the weights of the checkpoint",
                    stacklevel=2,
                )
            return
        if len(saved) != _numbers(saved[0])[1]:
            raise StrategyError(
                f"{str(folder)!r} has the state of {len(saved)} of {_numbers(saved[0])[1]} workers; copy those of all "
                "machines into it, or move it away to restart the strategy from the weights of the checkpoint"
            )
        states = _States(saved)
        ctx = self._ctx
        if len(saved) == ctx.num_workers:
            state = states[ctx.rank]
        else:
            state = self.strategy.reshard_state(states, ctx.rank, ctx.num_workers)
        if "model" in state:
            self._model.load_state_dict(state["model"])
            self._stepper.load_state_dict(state["optimizer"])
        attached(self._stepper).load_state_dict(state["attachment"])


class _States(Sequence[dict[str, Any]]):
    """What the workers saved, each read when it is looked at."""

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders = folders

    def __len__(self) -> int:
        return len(self._folders)

    def __getitem__(self, worker: Any) -> Any:
        from geartrain.training.checkpoint.serialization import read_state  # as in `save`

        return read_state(self._folders[worker])


def _numbers(folder: Path) -> tuple[int, int]:
    """(worker, number of workers) of what a worker saved."""
    found = re.fullmatch(r"worker-(\d+)-of-(\d+)", folder.name)
    return (int(found[1]), int(found[2])) if found else (-1, -1)
