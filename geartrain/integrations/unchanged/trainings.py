"""Counts the trainings of a script, notes their checkpoints in the record of its run, and finds them again."""

from __future__ import annotations

import inspect
import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from geartrain.attach.pool_script import (
    begin_training,
    count_training,
    has_open_job,
    is_started_by_join,
    num_finished_trainings,
)
from geartrain.common.errors import GeartrainError
from geartrain.pool.environment import resume_setting
from geartrain.pool.run_record import NotedTraining, RecordFile

logger = logging.getLogger(__name__)

_TRAINING_ATTRIBUTE = "_geartrain_training"
"""Holds a trainer's `Training` while that lasts. Lightning pickles it for the processes that it spawns."""


@dataclass(frozen=True, kw_only=True)
class Training:
    """One call of a library's trainer.

    Attributes:
        number: How many trainings the run has finished before it.
        is_writer: Whether this process updates the record.
    """

    number: int
    record_file: RecordFile
    is_writer: bool

    def find_checkpoint(self, find_in_output_folder: Callable[[], str | None]) -> str | None:
        """Return the checkpoint from which to continue, if the user has asked for that and there is one."""
        if is_started_by_join():
            return None
        resume = resume_setting()
        checkpoint = None
        if isinstance(resume, str) and self.number == 0:
            checkpoint = resume
        elif resume:
            checkpoint = self._last_checkpoint(find_in_output_folder)
        if checkpoint is None:
            self._write(None)
        if resume and self.is_writer and checkpoint is None:
            logger.warning("The last run has no checkpoint of this training, so it starts as the script says")
        elif resume and self.is_writer:
            logger.warning("Resuming from %s", checkpoint)
        return checkpoint

    def _last_checkpoint(self, find_in_output_folder: Callable[[], str | None]) -> str | None:
        record = self.record_file.read()
        trainings = record.read_trainings()
        if self.number >= len(trainings) or trainings[self.number].script != _script_name():
            # Without a record, the script may have run without geartrain. A later training must not take the first's.
            return find_in_output_folder() if self.number == 0 else None
        noted = trainings[self.number]
        if noted.command_hash not in (None, self.record_file.command_hash) and record.is_new_experiment:
            return None  # the run has stopped before it trained, so the record is still that of an earlier experiment
        if noted.checkpoint is None or os.path.exists(noted.checkpoint):
            return noted.checkpoint
        return find_in_output_folder()  # the library has kept only the best one

    def note_checkpoint(self, path: Path) -> None:
        """Call once the library has written a checkpoint."""
        if path.exists():  # and is not in a bucket
            self._write(str(path.absolute()))

    def call(self, method: Callable[..., Any], arguments: inspect.BoundArguments) -> Any:
        """Call a trainer's method that trains, during which `note_checkpoint` finds this training."""
        trainer = arguments.args[0]
        setattr(trainer, _TRAINING_ATTRIBUTE, self)
        result = method(*arguments.args, **arguments.kwargs)
        delattr(trainer, _TRAINING_ATTRIBUTE)  # not after an error, when `GeartrainTrainer` still saves
        return result

    def _write(self, checkpoint: str | None) -> None:
        """The checkpoints of later trainings no longer belong to this run."""
        if not self.is_writer:
            return
        noted = NotedTraining(script=_script_name(), checkpoint=checkpoint, command_hash=self.record_file.command_hash)
        try:
            with self.record_file.edit() as record:
                earlier = record.read_trainings() + [NotedTraining()] * self.number if self.number else []
                record.trainings = [*earlier[: self.number], noted]
        except GeartrainError as error:
            logger.warning("The run's last checkpoint was not noted, so resuming may not find it: %s", error)


@contextmanager
def script_training(*, is_first_process: bool) -> Iterator[Training]:
    """Count the block as one of the run's trainings."""
    is_job = has_open_job()
    begin_training(is_first_process=is_first_process)
    number = num_finished_trainings()
    yield Training(
        number=number,
        record_file=RecordFile.of_script(),
        is_writer=is_first_process and not is_started_by_join(),
    )
    if not is_job or num_finished_trainings() == number:  # a job that has run to its end has counted itself
        count_training(is_first_process=is_first_process)


def note_checkpoint(trainer: Any, path: Path) -> None:
    """Note a checkpoint that `trainer` has written, if it is training."""
    training = getattr(trainer, _TRAINING_ATTRIBUTE, None)
    if training is not None:
        training.note_checkpoint(path)


def _script_name() -> str:
    return os.path.basename(sys.argv[0])
