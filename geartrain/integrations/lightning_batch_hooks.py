"""Calls a script's own `on_train_batch_start` and `on_train_batch_end` once for each accumulated batch.

In an elastic job, Lightning sees one batch in each step. A moving average in such a hook would be updated less often.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor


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
        self._passes: list[tuple[Any, dict[str, Any]]] = []  # each one's batch and outputs

    def note(self, batch: Any, output: Any) -> None:
        """Call with the result of each `training_step`."""
        outputs = {"loss": output} if isinstance(output, Tensor) else dict(output or {})
        if isinstance(outputs.get("loss"), Tensor):
            outputs["loss"] = outputs["loss"].detach() / self._accumulation  # as Lightning does
        self._passes.append((batch, outputs))

    def run(self, step_index: int, fraction: float) -> None:
        """Call before the update of a step that has this `fraction` of the usual batches."""
        passes, self._passes = self._passes, []
        trainer = self._trainer
        callbacks = trainer.callbacks
        trainer.callbacks = [each for each in callbacks if _is_scripts_own(each)]
        trainer.accumulate_grad_batches = self._accumulation
        try:
            for index in range(1, round(fraction * self._accumulation) if passes else 0):
                batch, outputs = passes[index % len(passes)]  # Lightning's own calls have the first
                batch_index = step_index * self._accumulation + index
                self._call_hooks("on_train_batch_end", outputs, batch, batch_index - 1)
                self._call_hooks("on_train_batch_start", batch, batch_index)
        finally:
            trainer.callbacks = callbacks
            trainer.accumulate_grad_batches = 1

    def _call_hooks(self, name: str, *args: Any) -> None:
        self._call._call_callback_hooks(self._trainer, name, *args)
        self._call._call_lightning_module_hook(self._trainer, name, *args)


def _is_scripts_own(callback: Any) -> bool:
    """Lightning's own callbacks, such as progress bars, and their subclasses go by its count of the batches."""
    return not any(
        base.__module__.startswith(("lightning.", "pytorch_lightning.")) and base.__name__ != "Callback"
        for base in type(callback).__mro__
    )
