"""Calls a script's own `on_train_batch_start` and `on_train_batch_end` once for each accumulated batch.

In an elastic job, Lightning calls them only for a step's last batch. A moving average would be updated less often.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from torch import Tensor

_START = "on_train_batch_start"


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
        for owner in (*filter(_is_scripts_own, self._trainer.callbacks), self._trainer.lightning_module):
            vars(owner).setdefault(_START, partial(_start_once, owner, first))

    def note(self, batch: Any, output: Any) -> None:
        """Call with the result of each `training_step`."""
        outputs = {"loss": output} if isinstance(output, Tensor) else dict(output or {})
        if isinstance(outputs.get("loss"), Tensor):
            outputs["loss"] = outputs["loss"].detach() / self._accumulation  # as Lightning does
        self._passes.append((batch, outputs))

    def run(self) -> None:
        """Call before the update of a step."""
        passes, self._passes = self._passes, []
        trainer = self._trainer
        callbacks = trainer.callbacks
        trainer.callbacks = list(filter(_is_scripts_own, callbacks))
        try:
            for number, index in enumerate(range(self._first, trainer.fit_loop.batch_idx) if passes else (), 1):
                batch, outputs = passes[number % len(passes)]  # Lightning's own calls have the first
                self._call_hooks("on_train_batch_end", outputs, batch, index)
                self._call_hooks(_START, batch, index + 1)
        finally:
            trainer.callbacks = callbacks

    def _call_hooks(self, name: str, *args: Any) -> None:
        self._call._call_callback_hooks(self._trainer, name, *args)
        self._call._call_lightning_module_hook(self._trainer, name, *args)


def _start_once(owner: Any, index: int, *args: Any) -> Any:
    del vars(owner)[_START]
    return getattr(owner, _START)(*args[:-1], index)


def _is_scripts_own(callback: Any) -> bool:
    """Lightning's own callbacks, such as progress bars, and their subclasses need only a step's last batch."""
    return not any(
        base.__module__.startswith(("lightning.", "pytorch_lightning.")) and base.__name__ != "Callback"
        for base in type(callback).__mro__
    )
