"""The length of a training job: as the user states it, or as measured in a dataset."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from geartrain.common.errors import ConfigurationError
from geartrain.common.number_format import format_count
from geartrain.common.options import Option
from geartrain.planning.quantities import parse_count

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task

_MAX_EPOCHS = 1e6


@dataclass(frozen=True, kw_only=True)
class JobLength:
    """How much a job trains on. Exactly one of `tokens` and `samples` is set.

    Attributes:
        tokens: Tokens per epoch, in sequences of full length.
        samples: Samples per epoch: images, clips or sequences.
        eval_samples: Samples on which the trained model is evaluated.
        description: What an epoch consists of, such as "52k examples".
        is_packed: Whether `samples` counts sequences into which shorter examples were packed.
        has_preferences: Whether the data has rejected answers, which are left out.
        notes: What was measured and assumed to find the number of samples.
        warnings: What the job leaves out of the data, or only estimates.
        low, high: The true length is likely between these multiples of the stated one.
    """

    tokens: float | None = None
    samples: float | None = None
    epochs: float = 1.0
    eval_samples: int = 0
    description: str
    is_packed: bool = False
    has_preferences: bool = False
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    low: float = 1.0
    high: float = 1.0

    def total(self, seq_len: int) -> float:
        """Return the tokens of all epochs, including padding, or the samples if `seq_len` is 0."""
        if self.samples is not None:
            return self.epochs * self.samples * (seq_len or 1)
        assert self.tokens is not None
        return self.epochs * self.tokens

    def __str__(self) -> str:
        return self.description if self.epochs == 1 else f"{self.epochs:g} epochs of {self.description}"


def parse_epochs(epochs: float | None) -> float:
    """Return the number of passes over the data, by default 1. Raises `ConfigurationError` if invalid."""
    if epochs is None:
        return 1.0
    if isinstance(epochs, bool) or not isinstance(epochs, int | float) or not 0 < epochs <= _MAX_EPOCHS:
        raise ConfigurationError("{} is out of range; give a positive number, like 3 or 0.5", Option("epochs", epochs))
    return epochs


def length_in_tokens(tokens: float | str, epochs: float = 1.0) -> JobLength:
    """Return the length of a job that reads `tokens` in each epoch."""
    count = parse_count("tokens", tokens)
    return JobLength(tokens=count, epochs=epochs, description=f"{format_count(count)} tokens")


def length_in_examples(examples: float | str, epochs: float = 1.0) -> JobLength:
    """Return the length of a job in which each example is one sample."""
    count = math.ceil(parse_count("examples", examples))
    return JobLength(samples=count, epochs=epochs, description=f"{format_count(count)} examples")


def length_of_task(task: Task, epochs: float) -> JobLength:
    """Return the length of `epochs` passes over a task's data. Raises `ConfigurationError` for a stream."""
    from geartrain.core.task.definition import num_eval_samples  # it imports PyTorch

    examples = task.num_train_samples()
    if examples is None:
        raise ConfigurationError("the task's data has no length, so {} needs {}", Option("epochs"), Option("examples"))
    return replace(length_in_examples(examples, epochs), eval_samples=num_eval_samples(task) or 0)
