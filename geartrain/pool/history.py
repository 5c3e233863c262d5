"""The recent jobs of a pool. Each launcher keeps its own, and the server's machine those of all."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from filelock import FileLock
from pydantic import BaseModel, Field, FiniteFloat

from geartrain.common.errors import GeartrainError
from geartrain.common.job_record import Identifier, Message
from geartrain.common.output_files import write_private_file
from geartrain.common.stored_formats import POOL
from geartrain.elastic.heartbeat import encode_heartbeat
from geartrain.network.connection import PersistentConnection, subject
from geartrain.network.invite import Invite
from geartrain.pool.server import pool_folder

MAX_JOBS = 20


class RecentJob(Message):
    """One `geartrain run` that has ended.

    Attributes:
        name: Its script or program. The arguments are left out, because they may hold secrets.
        machine: Where it was started.
        end_time: In Unix time.
        speedup: The last line of `run`, if the job has trained.
    """

    id: Identifier
    name: str = Field(max_length=256)
    machine: str = Field(max_length=256)
    end_time: FiniteFloat
    seconds: FiniteFloat
    exit_code: int
    speedup: str | None = Field(default=None, max_length=1024)

    @property
    def outcome(self) -> str:
        """How it has ended. `geartrain train` exits with 75 after a signal, and shells with 128 plus its number."""
        if self.exit_code == 0:
            return "finished"
        return "interrupted" if self.exit_code in (75, 129, 130, 143) else f"failed ({self.exit_code})"


class HistoryFile(BaseModel):
    """The content of the file, oldest first."""

    jobs: list[RecentJob]


def read_history(folder: Path) -> list[RecentJob]:
    """Return the jobs that a pool's folder knows, oldest first. Raises `ConfigurationError`."""
    path = folder / "history.json"
    return POOL.read(path, HistoryFile, remedy="delete it; it only lists recent jobs").jobs if path.exists() else []


def add_to_history(folder: Path, job: RecentJob) -> None:
    """Store a job unless it is known. An unreadable file stays as it is, and `status` reports it."""
    with suppress(OSError, GeartrainError), FileLock(folder / "history.lock"):
        jobs = read_history(folder)
        if all(known.id != job.id for known in jobs):
            write_private_file(folder / "history.json", POOL.dump(HistoryFile(jobs=[*jobs, job][-MAX_JOBS:])))


async def report_job(
    connection: PersistentConnection,
    invite: Invite,
    job_id: str,
    name: str,
    begin: float,
    exit_code: int,
    speedup: str | None,
) -> None:
    """Store a job that has just ended here, and tell the server's machine. `begin` is from `time.monotonic`."""
    job = RecentJob(
        id=job_id,
        name=name,
        machine=invite.machine_name,
        end_time=time.time(),
        seconds=time.monotonic() - begin,
        exit_code=exit_code,
        speedup=speedup,
    )
    add_to_history(pool_folder(), job)
    await connection.publish(subject(invite.user, "history"), encode_heartbeat(job.machine, job))


def job_name(command: Sequence[str]) -> str:
    """Return the script of a command, its module, or else its program. For our own commands, name the task."""
    name = command[0]
    if name == "geartrain" and len(command) > 1:
        task = [os.path.basename(word.partition(":")[0]) for word in command[2:3] if not word.startswith("-")]
        return " ".join([command[1], *task]).encode(errors="replace").decode()[:256]
    for previous, word in zip(["", *command], command, strict=False):
        if previous == "-m" or (word.endswith(".py") and os.path.isfile(word)):
            name = word
            break
    return os.path.basename(name).encode(errors="replace").decode()[:256]
