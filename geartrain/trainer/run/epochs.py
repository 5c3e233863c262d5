"""Converts a number of epochs to steps."""

from __future__ import annotations

import math

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.run import BaseRun

_NOTED_REMAINDER = 0.01
"""The fraction of the samples that an epoch may leave out without a note."""


def steps_of_epochs(options: RunOptions, run: BaseRun) -> tuple[int, list[str]]:
    """Return the steps that `options.epochs` passes over the training data take, and notes on them.

    Raises:
        ConfigurationError: If the data has no known length.
    """
    assert options.epochs is not None and run.task is not None, "only a task has epochs"
    batches = run.task.batches(0, 1, run.batch, options.seed)
    size = None
    if isinstance(batches, ShardedBatches):
        size = batches.source.size
    if size is None:
        raise ConfigurationError(
            "{} needs a dataset with a length, but the task {!r} reads a stream or makes its own batches; give {}",
            Option("epochs", options.epochs),
            run.task.name,
            Option("steps"),
        )
    steps_per_epoch, remainder = divmod(size, run.batch)
    # Rounded first, because 1.1 * 10 is slightly above 11.
    steps = max(1, math.ceil(round(options.epochs * steps_per_epoch, 6)))
    notes = []
    if remainder > _NOTED_REMAINDER * size:
        notes.append(
            f"an epoch is {steps_per_epoch} step(s), and leaves out {remainder} of {size} samples that do not fill a "
            f"batch of {run.batch}"
        )
    return steps, notes
