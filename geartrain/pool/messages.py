"""What launchers and machines tell each other. See `subject` for who may send each message."""

from __future__ import annotations

import re
from typing import Annotated, Self

from pydantic import AfterValidator, Field, NonNegativeInt, model_validator

from geartrain.common.job_record import Identifier, Message
from geartrain.common.redaction import secret_values
from geartrain.pool.fixed.messages import FixedOffer
from geartrain.pool.seeds import JobSeeds

CHUNK_BYTES = 2**18


def check_relative_path(path: str) -> str:
    """Return `path`. Raises `ValueError` unless it names a file below the folder to which it is joined."""
    if any(part in ("", ".", "..") for part in path.split("/")) or "\\" in path or not path.isprintable():
        raise ValueError(f"{path!r} is not a plain relative path")
    return path


def strip_parents(name: str) -> str:
    """Return a file's name without the "../" with which it begins."""
    return re.sub(r"\A(?:\.\./)+", "", name)


RelativePath = Annotated[str, AfterValidator(check_relative_path)]
Sha256 = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]


class FileContent(Message):
    """Identifies the bytes of a file."""

    sha256: Sha256
    size: NonNegativeInt
    is_executable: bool = False


class Manifest(Message):
    """What a machine needs in order to help with a job. It is sent like a file, but never stored.

    Attributes:
        command: Runs in the working folder. A first word "python" stands for the machine's own interpreter.
        files: By their paths from the working folder, such as "../data/train.txt".
        working_folder, home: The main machine's, from its root. See `JobFolder`.
        home_paths: What a script finds below "~" in place of its machine's own files.
        environment: The variables that the user has asked to send.
        strategy: Replaces `auto`.
        modified_ns: The times of some files, by which a program may choose its newest checkpoint.
    """

    command: Annotated[tuple[str, ...], Field(min_length=1)]
    files: dict[str, FileContent]
    working_folder: tuple[RelativePath, ...] = ()
    home: tuple[RelativePath, ...] = ()
    home_paths: tuple[RelativePath, ...] = ()
    environment: dict[str, str] = Field(default_factory=dict)
    strategy: str | None = None
    seeds: JobSeeds = JobSeeds()
    modified_ns: dict[str, int] = Field(default_factory=dict)

    @model_validator(mode="after")
    def _check_names(self) -> Self:
        for name in self.files:
            check_relative_path(strip_parents(name))
            if name.split("/").count("..") > len(self.working_folder):
                raise ValueError(f"{name!r} leads out of the job's folder")
        return self

    @property
    def secret_values(self) -> list[str]:
        """What a machine must not print: the secrets among the variables, which the command may repeat."""
        return secret_values(self.environment)


class JobOffer(Message):
    """The heartbeat of a launcher.

    Attributes:
        name: As in the list of recent jobs.
        is_single_script: Whether a machine may run the command once for each of its GPUs.
        has_ended: Whether the machines should stop their nodes.
        fixed: None in an elastic job. That may become a fixed one, but not the other way round.
    """

    id: Identifier
    manifest: FileContent
    name: str = Field(default="", max_length=256)
    is_single_script: bool = False
    has_ended: bool = False
    fixed: FixedOffer | None = None


class ChunkRequest(Message):
    """Asks for up to `CHUNK_BYTES` of a file. The answer repeats the request, followed by a newline and the bytes."""

    sha256: Sha256
    offset: NonNegativeInt
