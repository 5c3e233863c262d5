"""Finds the checkpoint that a run resumes from, and recovers the losses and metrics from before it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import cast

from geartrain.checkpoint.files import (
    CheckpointMetadata,
    check_checkpoint_formats,
    find_last_valid_checkpoint,
    list_checkpoints,
    read_checkpoint_metadata,
    read_saved_logs,
)
from geartrain.common.options import Option
from geartrain.common.output_files import make_folder, write_files_atomically
from geartrain.common.stored_formats import RUN_RESULT, with_remedy
from geartrain.core.results.groups import Metric
from geartrain.core.trace.run_files import RUN_FILE, pretty_json, read_checksummed_json
from geartrain.trainer.run.measurements import global_losses, idle_steps, mean_strategy_metrics
from geartrain.trainer.run.startup import Startup

CHECKPOINT_DIR = "checkpoints"
"""Name of the checkpoint subfolder of a run."""

HISTORY_FILE = "history.json"


def check_run_folder(out: Path) -> None:
    """Raise `ConfigurationError` if resuming in `out` would replace a file that this release cannot read."""
    check_checkpoint_formats(out / CHECKPOINT_DIR)
    _read_histories(out)


def with_resume_point(startup: Startup, out: Path, other_runs: Sequence[Path] = ()) -> Startup:
    """Return `startup` with the last valid checkpoint in `out` as `checkpoint`, and a note for each damaged one.

    Args:
        other_runs: Folders of the same run with other numbers of workers. They count if it has no checkpoint yet.
    """
    _read_histories(out)  # before the run changes anything
    checkpoint, found_problems = find_last_valid_checkpoint(out / CHECKPOINT_DIR)
    problems = list(found_problems)
    if checkpoint is None and not problems:
        for folder in other_runs:
            candidate, found_problems = find_last_valid_checkpoint(folder / CHECKPOINT_DIR)
            problems += found_problems
            # The names hold the step with leading zeros.
            if candidate and (checkpoint is None or candidate.name > checkpoint.name):
                checkpoint = candidate
    if checkpoint is None:
        notes = [f"{problem}; there is no earlier one" for problem in problems]
        return startup.with_notes(*notes)
    notes = [f"{problem}; using {checkpoint.name}" for problem in problems]
    return replace(startup.with_notes(*notes), checkpoint=read_checkpoint_metadata(checkpoint))


def describe_interruption(folder: Path | None) -> str:
    """Say what Ctrl-C has left of the training in `folder`, and how to continue it."""
    if folder is None:
        return f"Interrupted. Nothing was saved, because checkpoints need the option {Option('out')}."
    resume = Option("resume", True)
    checkpoints = list_checkpoints(folder / CHECKPOINT_DIR)
    if not checkpoints:
        return f"Interrupted before the first checkpoint, so {resume} would start at step 1."
    return f"Interrupted. Run it again with {resume} to continue from {checkpoints[-1].name}."


@dataclass(frozen=True)
class History:
    """Training losses and other metrics by step, under the same keys as in `Quality`."""

    losses: dict[int, float] = field(default_factory=dict)
    evaluations: dict[int, dict[str, Metric]] = field(default_factory=dict)
    strategy_metrics: dict[str, dict[int, float]] = field(default_factory=dict)


@dataclass(frozen=True)
class _SavedHistory:
    """The part of run.json that a resumed run needs. The history file has the same layout."""

    quality: History


def _read_histories(folder: Path) -> list[History]:
    histories = []
    for path in (folder / RUN_FILE, folder / CHECKPOINT_DIR / HISTORY_FILE):
        if path.exists():
            with with_remedy("restore it, or delete it to resume without the results that it held"):
                saved = read_checksummed_json(path, RUN_RESULT, _SavedHistory, require_checksum=False)
            histories.append(cast(_SavedHistory, saved).quality)
    return histories


def recover_history(folder: Path, start: CheckpointMetadata) -> tuple[History, list[str]]:
    """Collect the losses and metrics up to the checkpoint `start`, and warnings about damaged logs.

    They are also written to a separate file. Checkpoints with a new parallel layout drop the earlier logs, which would
    otherwise be lost if the resumed run were interrupted too.
    """
    history = History()
    notes = []
    history_path = folder / CHECKPOINT_DIR / HISTORY_FILE
    for saved in _read_histories(folder):
        history.losses.update({step: loss for step, loss in saved.losses.items() if step <= start.step})
        history.evaluations.update({step: values for step, values in saved.evaluations.items() if step <= start.step})
        for name, values in saved.strategy_metrics.items():
            earlier = {step: value for step, value in values.items() if step <= start.step}
            history.strategy_metrics.setdefault(name, {}).update(earlier)
    idle: set[int] = set()
    for logs in read_saved_logs(start):
        with suppress(TypeError, KeyError):  # invalid logged values are reported as missing below
            history.losses.update(global_losses(logs or ()))
            idle.update(idle_steps(logs or ()))
            history.strategy_metrics.update(mean_strategy_metrics(logs or (), history.strategy_metrics))
    missing = start.step - len(history.losses.keys() | idle)
    if missing > 0:
        notes.append(f"the logs in {str(start.path.parent)!r} have no valid loss for {missing} earlier step(s)")
    make_folder(history_path.parent)  # `start` may be in the folder of another run
    write_files_atomically({history_path: pretty_json(RUN_RESULT.stamp({"quality": history}))})
    return history, notes
