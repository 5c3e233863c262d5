"""What this machine remembers of the last `geartrain run` in a working folder, so that it can be resumed.

The launcher notes the command and its files, and the script notes the checkpoints of its trainings. An output folder
does not tell those: it may also hold later steps of an earlier experiment, or change with every start.
"""

from __future__ import annotations

import hashlib
import json
import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock
from pydantic import BaseModel

from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import wrap_write_errors, write_private_file
from geartrain.common.stored_formats import LAST_RUN
from geartrain.common.user_folders import cache_folder
from geartrain.pool.environment import RUN_VARIABLE, script_seed
from geartrain.pool.files import KnownHash
from geartrain.pool.selection import FileListing
from geartrain.pool.server import pool_folder

_MAX_SEEDS = 200
_REMEDY = "restore it, or delete it and use `geartrain run --resume SCRIPT`, which looks for the script's checkpoints"


class RunRequest(BaseModel):
    """The arguments of `geartrain run`.

    Attributes:
        command: What this machine runs. A first word that ends in .py is run with Python.
        variables: The names of the environment variables to send.
        num_workers: The processes on this machine. By default one, or in a fixed job one for each GPU.
        nodes: Makes it a fixed job on this many machines.
        num_ranks: This machine's processes if the job is a fixed one, in place of `num_workers`.
    """

    command: list[str]
    strategy: str | None = None
    include: list[str] = []
    exclude: list[str] = []
    variables: list[str] = []
    num_workers: int | None = None
    min_nodes: int = 1
    nodes: int | None = None
    num_ranks: int | None = None

    @property
    def is_own_command(self) -> bool:
        """Whether it runs geartrain's own training, and not a user's program."""
        return self.command[:2] in (["geartrain", "train"], ["geartrain", "compare"])

    @property
    def may_be_elastic(self) -> bool:
        """Whether its job begins as an elastic one."""
        return self.nodes is None and self.command[:2] != ["geartrain", "compare"]

    @property
    def command_hash(self) -> str:
        """Identifies the command in `NotedTraining`."""
        return hashlib.sha256(os.fsencode(shlex.join(self.command))).hexdigest()


class NotedTraining(BaseModel):
    """One call of a library's trainer: the file name of its script, and the path of its last checkpoint."""

    script: str | None = None
    checkpoint: str | None = None
    command_hash: str | None = None


class LastRunRecord(BaseModel, extra="forbid"):
    """The content of the record. See `FileSelection` for `outputs`, and `FileSource` for `hashes`.

    Attributes:
        is_new_experiment: Whether the command of `last_run` was first started without `--resume`.
        is_finished: Whether that run has ended well, and its checkpoints were therefore deleted.
        open_run: The files from before a run whose outputs have not been noted, as after a power cut. That run was
            last alive at the modification time of the record.
        searched: The `SecretSearch.clean` of the last run.
        seed: The `JobSeeds.seed` of the last run.
        trained_seeds: That of the last run which got as far as training, by its command's hash and its script's name.
        trainings: In their order. None if a record of format 1 has them in another file; use `read_trainings`.
    """

    last_run: RunRequest | None
    is_new_experiment: bool = False
    is_finished: bool = False
    open_run: FileListing | None = None
    outputs: dict[str, int] = {}
    hashes: dict[str, KnownHash] = {}
    searched: dict[str, str] = {}
    seed: int | None = None
    trained_seeds: dict[str, int] = {}
    trainings: list[NotedTraining] | None = []

    def seed_to_resume(self, request: RunRequest) -> int | None:
        """Return the seed of the run whose checkpoint a request continues. A later run may have failed before that."""
        keys = [request.command_hash, *map(os.path.basename, request.command)]
        return next((self.trained_seeds[key] for key in keys if key in self.trained_seeds), self.seed)

    def read_trainings(self) -> list[NotedTraining]:
        """Return `trainings`. Call in the script, since format 1 named their file after the script's own folder."""
        if self.trainings is not None:
            return self.trainings
        path = cache_folder() / "last-runs" / f"{_hash_working_folder()[:32]}.json"
        try:
            return [
                NotedTraining(script=script, checkpoint=checkpoint, command_hash=command_hash)
                for script, checkpoint, command_hash in json.loads(path.read_bytes())
            ]
        except FileNotFoundError:
            return []
        except (OSError, TypeError, ValueError) as error:
            raise ConfigurationError(
                "the {} {!r} is damaged\n  {}", LAST_RUN.description, str(path), _REMEDY
            ) from error


@dataclass(frozen=True)
class RecordFile:
    """The record's file, as one command uses it.

    Attributes:
        command_hash: That command's. While the pool's server is down, another may start in the same folder.
    """

    path: Path
    command_hash: str | None = None

    @classmethod
    def of_working_folder(cls, command_hash: str | None = None) -> RecordFile:
        return cls(pool_folder() / "projects" / f"{_hash_working_folder()[:16]}.json", command_hash)

    @classmethod
    def of_script(cls) -> RecordFile:
        """Return that of the launcher that has started this script, which may since have changed its folder."""
        command_hash, _, path = os.environ.get(RUN_VARIABLE, "").partition(":")
        return cls(Path(path), command_hash) if path else cls.of_working_folder()

    def script_variables(self) -> dict[str, str]:
        """Return the environment for `of_script`."""
        return {RUN_VARIABLE: f"{self.command_hash}:{self.path}"}

    def note_training(self, script: str) -> None:
        """Call in a script that begins to train, and so replaces the checkpoints that `--resume` would continue."""
        seed = script_seed()
        if seed is None or self.command_hash is None:
            return
        with self.edit() as record:
            noted = dict.fromkeys((self.command_hash, script), seed)
            earlier = [entry for entry in record.trained_seeds.items() if entry[0] not in noted]
            record.trained_seeds = dict(earlier[-_MAX_SEEDS:]) | noted

    def read(self) -> LastRunRecord:
        """Return the record, or an empty one if there is no file. Raises `ConfigurationError` if it is unreadable."""
        if not os.path.exists(self.path):
            return LastRunRecord(last_run=None)
        return LAST_RUN.read(self.path, LastRunRecord, remedy=_REMEDY)

    @contextmanager
    def edit(self) -> Iterator[LastRunRecord]:
        """Lock the record and yield it. Save it unless the block raises."""
        with wrap_write_errors(self.path):
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with FileLock(self.path.with_suffix(".lock")):
                record = self.read()
                yield record
                write_private_file(self.path, LAST_RUN.dump(record))


def _hash_working_folder() -> str:
    return hashlib.sha256(os.fsencode(Path.cwd())).hexdigest()
