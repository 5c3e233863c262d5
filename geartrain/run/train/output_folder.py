"""Manages the output folder of `geartrain.train`: locking, resuming, and keeping the loss history."""

from __future__ import annotations

import math
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated

from pydantic import BeforeValidator

from geartrain.common.errors import ConfigurationError
from geartrain.common.input_files import read_json, validate_data
from geartrain.common.output_files import output_folder, write_files_atomically
from geartrain.perf.trace.run_files import MAX_RUN_FILE_BYTES, pretty_json
from geartrain.run.compare.single_run import CHECKPOINT_DIR
from geartrain.run.train.result import global_mean_loss_by_step
from geartrain.training.checkpoint.files import (
    CheckpointMetadata,
    find_last_valid_checkpoint,
    list_checkpoints,
    read_checkpoint_metadata,
    read_saved_logs,
)
from geartrain.training.checkpoint.final_model import MODEL_DIR, WEIGHTS_DIR

RESULT_FILE = "result.json"
_HISTORY_FILE = "history.json"

_RESULT_PATH_NAMES = (MODEL_DIR, WEIGHTS_DIR, RESULT_FILE)

_Metric = Annotated[float, BeforeValidator(lambda value: math.nan if value is None else value)]  # JSON has no NaN


@contextmanager
def lock_train_output_folder(out: Path | None, *, resume: bool, overwrite: bool) -> Iterator[Path]:
    """Yield `out`, locked against other runs, or a temporary folder if it is None."""
    if out is None:
        with tempfile.TemporaryDirectory(prefix="geartrain-") as folder:
            yield Path(folder)
        return
    with output_folder(out, (CHECKPOINT_DIR, *_RESULT_PATH_NAMES), resume=resume, overwrite=overwrite):
        yield out


@dataclass(frozen=True)
class TrainHistory:
    """Training losses and evaluation metrics by step, which are saved so that a resumed run can extend them."""

    losses: dict[int, float] = field(default_factory=dict)
    evaluations: dict[int, dict[str, _Metric]] = field(default_factory=dict)


def collect_history_for_resume(folder: Path, start: CheckpointMetadata | None) -> tuple[TrainHistory, tuple[str, ...]]:
    """Collect the losses and metrics logged up to the checkpoint `start`, and warnings about damaged logs.

    They are also written to a separate file. Checkpoints with a new parallel layout drop the earlier logs, which would
    otherwise be lost if the resumed run were interrupted too.
    """
    history = TrainHistory()
    notes = list[str]()
    if start is None:
        return history, ()
    history_path = folder / CHECKPOINT_DIR / _HISTORY_FILE
    for path in (folder / RESULT_FILE, history_path):
        saved, problems = read_train_history(path, start)
        history.losses.update(saved.losses)
        history.evaluations.update(saved.evaluations)
        notes += problems
    for logs in read_saved_logs(start):
        with suppress(TypeError, KeyError):  # invalid logged values are reported as missing below
            history.losses.update(global_mean_loss_by_step(logs or ()))
    if (missing := start.step - len(history.losses)) > 0:
        notes.append(f"the logs in {str(start.path.parent)!r} have no valid loss for {missing} earlier step(s)")
    write_files_atomically({history_path: pretty_json(asdict(history))})
    return history, tuple(notes)


def read_train_history(path: Path, start: CheckpointMetadata) -> tuple[TrainHistory, tuple[str, ...]]:
    """Read the losses and metrics up to the checkpoint `start` from `path`, with a warning if it is damaged."""
    description = "training result"
    if not path.exists():
        return TrainHistory(), ()
    try:
        content = read_json(path, description, ConfigurationError, MAX_RUN_FILE_BYTES)
        saved = validate_data(TrainHistory, content, repr(str(path)), description, ConfigurationError)
    except ConfigurationError as error:
        return TrainHistory(), (f"{error}; it is replaced",)
    losses = {step: loss for step, loss in saved.losses.items() if step <= start.step}
    evaluations = {step: metrics for step, metrics in saved.evaluations.items() if step <= start.step}
    return TrainHistory(losses, evaluations), ()


def find_resume_point(folder: Path) -> tuple[CheckpointMetadata | None, tuple[str, ...]]:
    """Return the checkpoint to resume from, if any, and notes for the user.

    Raises:
        ConfigurationError: If there is none, and starting from the first step would replace earlier work.
    """
    checkpoint, problems = find_last_valid_checkpoint(folder / CHECKPOINT_DIR)
    if checkpoint:
        return read_checkpoint_metadata(checkpoint), tuple(f"{text}; using {checkpoint.name}" for text in problems)
    if list_checkpoints(folder / CHECKPOINT_DIR) or any((folder / name).exists() for name in _RESULT_PATH_NAMES):
        reason = problems[0] if problems else f"{str(folder)!r} has results, but no checkpoint"
        raise ConfigurationError(f"cannot resume: {reason}\n  start again with --overwrite, or in another folder")
    return None, (f"{str(folder)!r} has no checkpoint to resume; starting at step 1",)
