"""The `TrainingArguments` that the Trainer's loop must see in an elastic job, and those that the script has set."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

# The job finds the position in the data, and weights the workers by their tokens.
_WHILE_TRAINING = {"ignore_data_skip": True, "average_tokens_across_devices": False}


class TrainerArguments:
    """Changes `args` until `restore`.

    The job gives the Trainer's loop one item per step, so the loop must not accumulate. But a loss may divide by
    `gradient_accumulation_steps`, so that is 1 only while the loop reads it, and none of the script's code runs.
    """

    def __init__(self, args: Any) -> None:
        self._args = args
        self._original = {name: getattr(args, name) for name in (*_WHILE_TRAINING, "gradient_accumulation_steps")}
        vars(args).update(_WHILE_TRAINING)

    def hide_accumulation(self) -> None:
        """Call when the loop is about to count its items."""
        self._args.gradient_accumulation_steps = 1

    def show_accumulation(self) -> None:
        """Call before the script's code runs again."""
        self._args.gradient_accumulation_steps = self._original["gradient_accumulation_steps"]

    @contextmanager
    def as_in_script(self) -> Iterator[None]:
        """Restore all of them for a while, as for a checkpoint."""
        self.restore()
        try:
            yield
        finally:
            vars(self._args).update(_WHILE_TRAINING)

    def restore(self) -> None:
        """Give them the script's values."""
        vars(self._args).update(self._original)
