"""The files of a run's checkpoints: found, checked against their checksums, and read.

FOLDER/step-00000020/checkpoint.json      which run it is of, and the checksum of every other file; written last
FOLDER/step-00000020/rank-000/            the state of a rank, one checkpoint of its own
FOLDER/log/00000020-000.pickle            what the rank wrote down since the checkpoint before
"""

from __future__ import annotations

import hashlib
import shutil
import warnings
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.read import checked
from geartrain.perf.trace.files import read_sealed
from geartrain.perf.trace.joining import Part, joined, read_part
from geartrain.perf.trace.log import RunRecord
from geartrain.training.core.strategy import Strategy

FORMAT = 2
"""Version of the layout."""

INFO, LOG = "checkpoint.json", "log"


@dataclass(frozen=True)
class Saved:
    """What `checkpoint.json` says.

    Attributes:
        step: steps that had been taken.
        run: what makes a run this one and no other.
        num_workers, num_services: who saved; lost workers are left out.
        moment: on the run's clock.
        process: 0 if the process that wrote it began the run, 1 if it had gone on once, ...
        ranks: of those who saved, workers first.
        state: checksum of each file of the ranks' states, by its name below the checkpoint.
        log: checksum of each part of the log since the run began, by its name in the folder of logs.
    """

    path: Path
    step: int
    run: dict[str, Any]
    num_workers: int
    num_services: int
    moment: float
    process: int
    ranks: Sequence[int]
    state: Mapping[str, str]
    log: Mapping[str, str]

    def folder_of(self, position: int) -> Path:
        """The state of one of those who saved, in their order."""
        return rank_folder(self.path, self.ranks[position])

    def check(self, run: Mapping[str, Any], strategy: Strategy, num_workers: int, num_services: int) -> None:
        """Refuse to go on with another run, or with another number of workers where that means nothing."""
        different = [f"{key} {self.run.get(key)!r}, here {run[key]!r}" for key in run if self.run.get(key) != run[key]]
        if different:
            raise ConfigurationError(
                f"the checkpoint {str(self.path)!r} is of another run: {'; '.join(different)}.\n"
                "  continue with the options that it was made with, or start a new one in another folder"
            )
        if num_workers != self.num_workers and strategy.on_resize == "refused":
            raise ConfigurationError(
                f"the checkpoint {str(self.path)!r} was saved by {self.num_workers} worker(s), and {strategy.name} "
                f"cannot resume from it with {num_workers}: its state belongs to each worker.\n"
                f"  continue with {self.num_workers}"
            )
        if num_services != self.num_services:
            raise ConfigurationError(
                f"the checkpoint {str(self.path)!r} has {self.num_services} service(s), and {num_services} would run"
            )

    def check_files(self, position: int | None = None) -> None:
        """ConfigurationError that names the first file which is not as it was written; of one who saved, or of all."""
        start = "" if position is None else f"{self.folder_of(position).name}/"
        for name, checksum in self.state.items():
            if name.startswith(start) and checksum_of(self.path / name) != checksum:
                raise ConfigurationError(
                    f"the checkpoint {str(self.path)!r} is damaged: {name} is not as it was written\n"
                    "  resume from the one before it"
                )


def read_info(checkpoint: Path) -> Saved:
    """What a checkpoint says of itself; ConfigurationError when it is none, or damaged."""
    info, what = read_sealed(checkpoint / INFO, "checkpoint"), "checkpoint that can be resumed"
    if info.pop("format", None) != FORMAT:
        raise ConfigurationError(f"{str(checkpoint)!r} is not a {what}: it is of another version of geartrain")
    saved = checked(Saved, {**info, "path": checkpoint}, repr(str(checkpoint)), what, ConfigurationError)
    if len(saved.ranks) != saved.num_workers + saved.num_services or saved.num_workers < 1:
        raise ConfigurationError(f"{str(checkpoint)!r} is not a {what}: it contradicts itself on the number of ranks")
    return saved


def checkpoints(folder: Path) -> list[Path]:
    """The complete ones in a run's folder, oldest first."""
    there = [path for path in folder.glob("step-*") if (path / INFO).is_file()]
    return sorted(path for path in there if path.name.removeprefix("step-").isdigit())


def last_sound(folder: Path) -> tuple[Path | None, tuple[str, ...]]:
    """The last checkpoint whose files are all as they were written, and what is wrong with those after it."""
    problems: list[str] = []
    for path in reversed(checkpoints(folder)):
        try:
            read_info(path).check_files()
        except ConfigurationError as error:
            problems.append(str(error).splitlines()[0])
            continue
        return path, tuple(problems)
    return None, tuple(problems)


def latest(folder: Path) -> Path | None:
    """The last sound checkpoint in a run's folder, with a warning for each damaged one after it; None without any."""
    found, problems = last_sound(folder)
    for problem in problems:
        warnings.warn(f"{problem}; {'the one before it is used' if found else 'there is none before it'}", stacklevel=2)
    return found


def checksum_of(path: Path) -> str:
    """Of a file's content; "" where it cannot be read, or is no regular file, which may have no end."""
    try:
        if not path.is_file():
            return ""
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except (OSError, ValueError):  # ValueError: a name with a zero byte in it
        return ""


def checksums(folder: Path, below: Path) -> dict[str, str]:
    """Of every file in a folder, by its name below another one."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(below).as_posix(): checksum_of(path) for path in files}


# --- the record of a run that was ended ------------------------------------------------------------------------------


def whole_record(record: RunRecord, saved: Saved | None) -> tuple[RunRecord, tuple[str, ...]]:
    """The record of a run with what its earlier processes wrote down, if they had as many workers.

    Args:
        saved: the checkpoint that it went on from, read before that: the run may have removed it since.

    Returns the record, and what is missing from it: parts of the log may be damaged.
    """
    if saved is None or saved.num_workers + saved.num_services != len(record.logs):
        return record, ()
    present = Counter(int(step) for step, _, _ in (name.partition("-") for name in saved.log) if step.isdecimal())
    if any(count != len(record.logs) for count in present.values()):  # some were lost on the way
        return record, ()
    cuts, problem = _sound_cuts(saved, sorted(present, reverse=True), len(record.logs))
    try:
        return joined(cuts, saved.moment, record), () if problem is None else (problem,)
    except (AttributeError, TypeError, ValueError, LookupError) as error:
        return record, (f"the log in {str(saved.path.parent / LOG)!r} is damaged and was left out: {error}",)


def _sound_cuts(saved: Saved, steps: Sequence[int], num_ranks: int) -> tuple[list[Sequence[Part]], str | None]:
    """What all ranks wrote down between checkpoints, from the last part that is damaged on; and its name."""
    logs = saved.path.parent / LOG
    cuts: list[Sequence[Part]] = []
    for step in steps:
        parts = []
        for rank in range(num_ranks):
            path = part_path(logs, step, rank)
            try:
                if checksum_of(path) != saved.log.get(path.name):
                    raise UnpicklingError("it is not as it was written")
                parts.append(read_part(path.read_bytes()))
            except (OSError, UnpicklingError):
                return cuts[::-1], (
                    f"the log {str(path)!r} is damaged or gone: the first {step} steps are missing from times, bytes "
                    "and the number of steps"
                )
        cuts.append(parts)
    return cuts[::-1], None


# --- names, and what goes --------------------------------------------------------------------------------------------


def rank_folder(checkpoint: Path, rank: int) -> Path:
    """Where the state of a rank lies."""
    return checkpoint / f"rank-{rank:03d}"


def complete(folder: Path, steps: int) -> Path:
    """The checkpoint after so many steps."""
    return folder / f"step-{steps:08d}"


def unfinished(folder: Path, steps: int) -> Path:
    """The same while it is being written."""
    return folder / f".step-{steps:08d}"


def part_path(logs: Path, steps: int, rank: int) -> Path:
    """What a rank wrote down up to a checkpoint."""
    return logs / f"{steps:08d}-{rank:03d}.pickle"


def remove(checkpoint: Path) -> None:
    """First under a name that nobody takes for a checkpoint."""
    gone = checkpoint.with_name(f".gone-{checkpoint.name}")
    checkpoint.rename(gone)
    shutil.rmtree(gone)


def forget(folder: Path, steps: int) -> None:
    """Remove what is there of later steps than these, and what was never finished."""
    for path in [*folder.glob(".step-*"), *folder.glob(".gone-*")]:
        shutil.rmtree(path)
    for path in checkpoints(folder):
        if int(path.name.removeprefix("step-")) > steps:
            remove(path)
    for path in (folder / LOG).glob("*.pickle"):
        if int(path.name.split("-")[0]) > steps:
            path.unlink()
