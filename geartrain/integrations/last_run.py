"""Remembers the checkpoints of the last `geartrain run` in a folder, so that it can be resumed.

An output folder does not tell them: it may also hold later steps of an earlier experiment, or change with every start.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from geartrain.attach.pool_script import (
    begin_training,
    count_training,
    has_open_job,
    is_started_by_join,
    num_finished_trainings,
)
from geartrain.common.errors import GeartrainError
from geartrain.common.output_files import write_files_atomically
from geartrain.pool.environment import COMMAND_VARIABLE, NEW_EXPERIMENT_VARIABLE, resume_setting

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Training:
    """One call of a library's trainer.

    Attributes:
        number: How many trainings the run has finished before it.
        record: A JSON file that lists the script, the last checkpoint and the command's hash for each of the trainings.
        is_writer: Whether this process updates that file.
    """

    number: int
    record: Path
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
        entries = self._read()
        if self.number >= len(entries) or entries[self.number][0] != _script_name():
            # Without a record, the script may have run without geartrain. A later training must not take the first's.
            return find_in_output_folder() if self.number == 0 else None
        _, checkpoint, command = entries[self.number]
        is_from_other_command = command is not None and command != os.environ.get(COMMAND_VARIABLE)
        if is_from_other_command and os.environ.get(NEW_EXPERIMENT_VARIABLE) == "1":
            return None  # the run has stopped before it trained, so the record is still that of an earlier experiment
        if checkpoint is None or os.path.exists(checkpoint):
            return checkpoint
        return find_in_output_folder()  # the library has kept only the best one

    def note_checkpoint(self, path: Path) -> None:
        """Call once the library has written a checkpoint."""
        if path.exists():  # and is not in a bucket
            self._write(str(path.absolute()))

    def _read(self) -> list[list[str | None]]:
        try:
            return [[script, path, command] for script, path, command in json.loads(self.record.read_text())]
        except (OSError, ValueError):
            return []

    def _write(self, checkpoint: str | None) -> None:
        """The checkpoints of later trainings no longer belong to this run."""
        if not self.is_writer:
            return
        earlier = self._read() + [[None, None, None]] * self.number
        entries = [*earlier[: self.number], [_script_name(), checkpoint, os.environ.get(COMMAND_VARIABLE)]]
        try:
            self.record.parent.mkdir(parents=True, exist_ok=True)
            write_files_atomically({self.record: json.dumps(entries).encode()})
        except (OSError, GeartrainError) as error:
            logger.warning("The run's last checkpoint was not noted, so resuming may not find it: %s", error)


@contextmanager
def script_training(*, is_first_process: bool) -> Iterator[Training]:
    """Count the block as one of the run's trainings."""
    is_job = has_open_job()
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    name = hashlib.sha256(os.fsencode(Path.cwd())).hexdigest()[:32]
    begin_training(is_first_process=is_first_process)
    yield Training(
        number=num_finished_trainings(),
        record=cache / "geartrain" / "last-runs" / f"{name}.json",
        is_writer=is_first_process and not is_started_by_join(),
    )
    if not is_job:  # a job counts itself, once it has ended
        count_training(is_first_process=is_first_process)


def _script_name() -> str:
    return os.path.basename(sys.argv[0])
