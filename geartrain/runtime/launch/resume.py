"""Rank-side handling of restarts, which resumes a training from its last checkpoint.

Rank 0 reports its start time and step to the parent through the run folder. Scripts resume themselves, as under
torchrun, and any rank reports when it last saved.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch

from geartrain.common.storage import parse_location
from geartrain.runtime.launch.rank_process import RankProcess
from geartrain.training.checkpoint.files import find_last_valid_checkpoint, read_checkpoint_metadata
from geartrain.training.trainer import Trainer

ATTEMPT_START_FILE = "attempt_start"
LAST_SAVE_FILE = "saved"
"""Names of the files in which ranks report when a run last started or restarted, and when it last checkpointed."""


@dataclass(frozen=True)
class RestartAttemptInfo:
    """The time and training step at which a run started or restarted.

    Attributes:
        start_time: Seconds on the run's clock.
        step: First step of the attempt.
        checkpoint_time: Time up to which the work of earlier attempts was saved.
        log_folder: Folder with the rank logs saved at checkpoints.
    """

    start_time: float
    step: int = 0
    checkpoint_time: float = 0.0
    log_folder: str | None = None


def with_resume_from_checkpoint(main: Callable[..., Any], rank: RankProcess, store: Any) -> Callable[..., Any]:
    """Return `main`, set to resume from its last valid checkpoint after a restart. Call on all ranks."""
    if not isinstance(main, Trainer) or main.checkpoints is None:
        _report_attempt_start(rank, RestartAttemptInfo(rank.recorder.now()))
        return main
    config = main.checkpoints
    if rank.restart_count:
        if rank.rank == 0:
            latest = find_last_valid_checkpoint(config.folder)[0] or config.resume
            now = rank.recorder.now()
            if latest:  # a resumed run may have failed before it set its clock to the time of the checkpoint
                now = max(now, read_checkpoint_metadata(latest).time)
            store.set("go on", json.dumps([str(latest) if latest else None, now]))
        path, resume_time = json.loads(store.get("go on"))
        config = replace(config, resume=parse_location(path) if path else None, resume_time=resume_time)
    checkpoint = read_checkpoint_metadata(config.resume) if config.resume and rank.rank == 0 else None
    checkpoint_time = checkpoint.time if checkpoint else 0.0
    start = checkpoint_time if config.resume_time is None else config.resume_time
    _report_attempt_start(
        rank, RestartAttemptInfo(start, checkpoint.step if checkpoint else 0, checkpoint_time, str(config.folder))
    )
    return replace(main, checkpoints=config)


def track_user_script_checkpoints(rank: RankProcess) -> None:
    """Report when a user script starts and calls `torch.save`, so that the work lost in a restart can be measured."""
    _report_attempt_start(rank, RestartAttemptInfo(rank.recorder.now()))
    save = torch.save

    def save_and_report(*args: Any, **options: Any) -> None:
        save(*args, **options)
        rank.write_run_file(LAST_SAVE_FILE, repr(rank.recorder.now()))

    torch.save = save_and_report


def _report_attempt_start(rank: RankProcess, start: RestartAttemptInfo) -> None:
    if rank.rank == 0:
        rank.write_run_file(ATTEMPT_START_FILE, json.dumps(asdict(start)))
