"""The settings that `Trainer` passes to the parts of the training loop, which do not know the trainer itself."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from geartrain.common.sharing import Sharing
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.task.sharing import BY_SAMPLES
from geartrain.trainer.callbacks import Callback
from geartrain.trainer.loop.early_stopping import StoppingTargets


@dataclass(frozen=True, kw_only=True)
class TrainingSettings:
    """What is trained, with which strategy, and for how long.

    Attributes:
        steps: The total number of steps, including those before a resume.
        batch: The global batch size.
        sharing: How the workers of a fixed cluster may divide a batch.
    """

    strategy: Strategy
    task: Task
    steps: int
    batch: int
    sharing: Sharing = BY_SAMPLES


@dataclass(frozen=True, kw_only=True)
class EvaluationSettings:
    """When and how the model is evaluated.

    Attributes:
        targets: Early stopping and periodic evaluation, or None if there is neither.
        evaluate_final: Whether to evaluate the final model.
        evaluate_training_set: Whether to evaluate its loss on some training samples if the task has no metric.
        plateau_mode: The `mode` of the task's `ReduceLROnPlateau`, if it has one.
        target_weights_folder: Where to save the evaluated model that meets the targets.
    """

    targets: StoppingTargets | None
    evaluate_final: bool
    evaluate_training_set: bool
    plateau_mode: str | None
    target_weights_folder: Path | None


@dataclass(frozen=True, kw_only=True)
class LoggingSettings:
    """What receives the metrics of the steps, and how often.

    Attributes:
        log_every: Steps between the calls of `Callback.on_log`. 0 makes none.
        peak_samples_per_second: The throughput at an MFU of 1, if it is known.
    """

    callbacks: Sequence[Callback]
    log_every: int
    peak_samples_per_second: float | None
