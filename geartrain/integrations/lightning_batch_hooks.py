"""Calls a script's own `on_train_batch_start` and `on_train_batch_end` once for each accumulated batch.

In an elastic job, Lightning calls them only for a step's last batch. A moving average would be updated less often.
"""

from __future__ import annotations

import itertools
from functools import partial
from typing import Any

from torch import Tensor

_START = "on_train_batch_start"
_END = "on_train_batch_end"


class BatchHooks:
    """Adds the calls for all of a step's batches but one.

    Args:
        call: Lightning's module of that name.
        accumulation: The script's `accumulate_grad_batches`.
    """

    def __init__(self, trainer: Any, call: Any, accumulation: int) -> None:
        self._trainer = trainer
        self._call = call
        self._accumulation = accumulation
        self._first = 0
        self._passes: list[tuple[Any, dict[str, Any]]] = []  # each one's batch and outputs

    def begin_step(self, first: int) -> None:
        """Let Lightning's own call of `on_train_batch_start` have this index, since it precedes all passes."""
        self._first = first
        self._replace_next_arguments(_START, first)

    def note(self, batch: Any, output: Any) -> None:
        """Call with the result of each `training_step`."""
        outputs = {"loss": output} if isinstance(output, Tensor) else dict(output or {})
        outputs = {name: value.detach() if isinstance(value, Tensor) else value for name, value in outputs.items()}
        if isinstance(outputs.get("loss"), Tensor):
            outputs["loss"] = outputs["loss"] / self._accumulation  # as Lightning does
        self._passes.append((batch, outputs))

    def run(self) -> None:
        """Call before the update of a step."""
        passes, self._passes = self._passes, []
        if not passes:
            return
        trainer = self._trainer
        last = trainer.fit_loop.batch_idx
        own_passes = itertools.cycle(passes)  # other nodes may have had the rest
        batch, outputs = next(own_passes)
        callbacks = trainer.callbacks
        trainer.callbacks = list(filter(_is_scripts_own, callbacks))
        try:
            for index in range(self._first, last):
                self._call_hooks(_END, outputs, batch, index)
                batch, outputs = next(own_passes)
                self._call_hooks(_START, batch, index + 1)
        finally:
            trainer.callbacks = callbacks
        self._replace_next_arguments(_END, outputs, batch, last)

    def _replace_next_arguments(self, name: str, *last_args: Any) -> None:
        for owner in (*filter(_is_scripts_own, self._trainer.callbacks), self._trainer.lightning_module):
            vars(owner).setdefault(name, partial(_call_once, owner, name, last_args))

    def _call_hooks(self, name: str, *args: Any) -> None:
        self._call._call_callback_hooks(self._trainer, name, *args)
        self._call._call_lightning_module_hook(self._trainer, name, *args)


def _call_once(owner: Any, name: str, last_args: tuple[Any, ...], *args: Any) -> Any:
    del vars(owner)[name]
    return getattr(owner, name)(*args[: -len(last_args)], *last_args)


def _is_scripts_own(callback: Any) -> bool:
    """Lightning's own callbacks, such as progress bars, and their subclasses need only a step's last batch."""
    return not any(
        base.__module__.startswith(("lightning.", "pytorch_lightning.")) and base.__name__ != "Callback"
        for base in type(callback).__mro__
    )
