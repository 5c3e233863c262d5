"""Finding, verifying and reading checkpoint files.

FOLDER/step-00000020/checkpoint.json    run identity and checksums of all other files; written last
FOLDER/step-00000020/.metadata          with *.distcp: model and optimizer, as a PyTorch distributed checkpoint
FOLDER/step-00000020/structure/         the names of its tensors and its other values, as JSON
FOLDER/step-00000020/rank-000/          the rest of one rank's state, as JSON and safetensors
FOLDER/log/00000020-000.json            the rank's log since the previous checkpoint

Files are written in place, and `checkpoint.json` commits them. That needs no rename, so it is the same on a disk and on
an object store. While a checkpoint is written or deleted it also has the file `.incomplete`, which tells it from a
damaged one that has lost its `checkpoint.json`.

A run never deletes a checkpoint that it cannot read. A damaged one that is in its way becomes `damaged-step-00000020`.
"""

from __future__ import annotations

import logging
import warnings
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, NonNegativeFloat, NonNegativeInt, PositiveFloat

from geartrain.common.errors import ConfigurationError, FormatVersionError, OutputError
from geartrain.common.input_files import file_checksum, validate_data
from geartrain.common.output_files import check_no_symlinks, write_files_atomically
from geartrain.common.storage import (
    exists,
    is_remote,
    list_files,
    move_file,
    remove_empty_folders,
    remove_tree,
    wrap_read_errors,
    write_file,
)
from geartrain.common.stored_formats import CHECKPOINT
from geartrain.common.written_files import RECORD_FILE, record_files, remove_written_files, written_files
from geartrain.core.results.forecast import Forecast
from geartrain.core.strategy import Strategy
from geartrain.core.trace.incremental_logs import LogSegment, load_log_segment, merge_log_segments
from geartrain.core.trace.rank_log import RankLog, RunRecord
from geartrain.core.trace.run_files import read_checksummed_json

logger = logging.getLogger(__name__)

METADATA_FILE = "checkpoint.json"
LOG_DIR = "log"
STAGING_DIR = ".staging"
_INCOMPLETE_FILE = ".incomplete"

Checksums = Mapping[
    Annotated[str, Field(pattern=r"^([\w-]+/)?\.?\w[\w.-]*$")], Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
]
"""SHA-256 digests by relative file name. The pattern excludes names that lead out of the folder."""


@dataclass(frozen=True)
class CheckpointMetadata:
    """The contents of `checkpoint.json`.

    Attributes:
        step: Number of completed training steps.
        run: Values that identify the run, such as strategy, task and seed.
        layout_independent: The strategy's `has_layout_independent_state`.
        num_workers, num_services: Number of ranks that saved. Lost workers are not counted.
        time: Time of the checkpoint on the run's clock, in seconds.
        resume_count: Number of times the run had been resumed before this checkpoint.
        ranks: Ranks that saved, workers first.
        state_checksums: Checksum of each state file, by path relative to the checkpoint.
        log_checksums: Checksum of each log segment since the start of the run, by file name.
        metrics: The finite results of the evaluation after this step, if there was one.
        loss_exploded: See `has_exploded`. The weights are finite, but probably beyond rescue.
        workers_on_all_disks, attempt: If nodes saved to their own disks, the workers of the whole run, and
            `Disks.attempt`. All other fields describe this disk's checkpoint.
        is_partial: Whether the checkpoints of the other disks are needed too, since they have other layers.
        worker_speeds, active_ranks, forecast: See `CheckpointConfig`.
    """

    path: Path
    step: NonNegativeInt
    run: dict[str, Any]
    layout_independent: bool
    num_workers: int
    num_services: NonNegativeInt
    time: NonNegativeFloat
    resume_count: NonNegativeInt
    ranks: Sequence[NonNegativeInt]
    state_checksums: Checksums
    log_checksums: Checksums
    metrics: dict[str, float] = field(default_factory=dict)
    loss_exploded: bool = False
    workers_on_all_disks: NonNegativeInt = 0
    attempt: str = ""
    is_partial: bool = False
    worker_speeds: Sequence[PositiveFloat] | None = None
    active_ranks: tuple[NonNegativeInt, ...] | None = None
    forecast: Forecast | None = None

    def state_folder(self, position: int) -> Path:
        """Return the folder holding the state of `ranks[position]`."""
        return rank_folder(self.path, self.ranks[position])

    def check_resumable(self, run: Mapping[str, Any], strategy: Strategy, num_workers: int, num_services: int) -> None:
        """Raise `ConfigurationError` if the checkpoint is from another run or cannot be resumed at this size."""
        strategy_may_differ = self.layout_independent and strategy.has_layout_independent_state
        mismatches = []
        for key, value in run.items():
            if key == "strategy" and (strategy_may_differ or strategy.can_resume_from(str(self.run.get(key)))):
                continue
            if self.run.get(key) != value:
                mismatches.append(f"{key} {self.run.get(key)!r}, here {value!r}")
        if mismatches:
            raise ConfigurationError(
                f"the checkpoint {str(self.path)!r} is from another run: {'; '.join(mismatches)}.\n"
                "  resume with the options that it was saved with, or start a new run in another folder"
            )
        same_strategy = self.run.get("strategy") == run["strategy"]
        if same_strategy and num_workers != self.num_workers and strategy.on_resize == "refused":
            raise ConfigurationError(
                f"the checkpoint {str(self.path)!r} was saved by {self.num_workers} worker(s), "
                f"and {strategy.name} cannot resume from it with {num_workers}: its state is per worker.\n"
                f"  resume with {self.num_workers} worker(s)"
            )
        if num_services != self.num_services:
            raise ConfigurationError(
                f"the checkpoint {str(self.path)!r} has {self.num_services} service(s), but this run has {num_services}"
            )

    def verify_checksums(self, position: int | None = None) -> None:
        """Raise `ConfigurationError` if a checkpoint file does not match its checksum.

        If `position` is given, only the files of rank `ranks[position]` are checked.
        """
        check_no_symlinks(self.path)
        prefix = ""
        if position is not None:
            prefix = f"{self.state_folder(position).name}/"
        for name, checksum in self.state_checksums.items():
            if name.startswith(prefix) and file_checksum(self.path / name) != checksum:
                raise ConfigurationError(
                    f"the checkpoint {str(self.path)!r} is damaged: the checksum of {name} does not match\n"
                    "  resume from the previous checkpoint"
                )


def read_checkpoint_metadata(checkpoint: Path) -> CheckpointMetadata:
    """Read a checkpoint's metadata. Raises `ConfigurationError` if it is missing or corrupt."""
    info = read_checksummed_json(checkpoint / METADATA_FILE, CHECKPOINT)
    description = "resumable checkpoint"
    metadata = validate_data(
        CheckpointMetadata, {**info, "path": Path()}, repr(str(checkpoint)), description, ConfigurationError
    )
    if len(metadata.ranks) != metadata.num_workers + metadata.num_services or metadata.num_workers < 1:
        raise ConfigurationError(f"{str(checkpoint)!r} is not a {description}: its rank counts are inconsistent")
    return replace(metadata, path=checkpoint)  # validation would turn a URL into a local path


def list_checkpoints(folder: Path) -> list[Path]:
    """Return the complete checkpoints in `folder`, oldest first."""
    checkpoints = []
    for path, names in _checkpoint_folders(folder).items():
        # One that lost its metadata file counts too, so that it is reported as damaged and can be replaced.
        is_damaged = _INCOMPLETE_FILE not in names and any(name.startswith("rank-") for name in names)
        if METADATA_FILE in names or is_damaged:
            checkpoints.append(path)
    return checkpoints


def readable_checkpoints(folder: Path) -> list[CheckpointMetadata]:
    """Return the checkpoints whose metadata this release can read, oldest first. Only these may be cleaned up."""
    checkpoints = []
    for path in list_checkpoints(folder):
        with suppress(ConfigurationError):
            checkpoints.append(read_checkpoint_metadata(path))
    return checkpoints


def check_checkpoint_formats(folder: Path) -> None:
    """Raise `FormatVersionError` if this release cannot continue in `folder`, because another one has saved there."""
    for path in list_checkpoints(folder):
        try:
            read_checkpoint_metadata(path)
        except FormatVersionError:
            raise
        except ConfigurationError:
            continue


def _checkpoint_folders(folder: Path) -> dict[Path, set[str]]:
    """Return the subfolders that are named like checkpoints, oldest first, with the names of their entries."""
    folders = {}
    with wrap_read_errors(folder):
        for path in sorted(folder.glob("step-*")):
            if not path.name.removeprefix("step-").isdecimal():
                continue
            if is_remote(path):  # by its files, since the emptied folders of a deleted checkpoint may remain
                folders[path] = {file.relative_to(path).parts[0] for file in list_files(path) if file != path}
            else:
                folders[path] = {entry.name for entry in path.glob("*")}
    return folders


def find_last_valid_checkpoint(folder: Path, before: int | None = None) -> tuple[Path | None, tuple[str, ...]]:
    """Return the newest checkpoint with valid checksums, and an error message for each newer one.

    Args:
        before: Ignore the checkpoints of this step and later ones.

    Raises:
        FormatVersionError: If any has an unknown format. Going back to an earlier one would lose intact work.
    """
    check_no_symlinks(folder)
    check_checkpoint_formats(folder)
    problems: list[str] = []
    for path in reversed(list_checkpoints(folder)):
        if before is not None and int(path.name.removeprefix("step-")) >= before:
            continue
        try:
            metadata = read_checkpoint_metadata(path)
            metadata.verify_checksums()
        except ConfigurationError as error:
            problems.append(str(error).splitlines()[0])
            logger.info("Skipped a checkpoint: %s", problems[-1])
            continue
        expected = checkpoint_path(folder, metadata.step)
        if path != expected:
            # Resuming deletes later checkpoints by their names, which could include this one and better ones.
            raise ConfigurationError(
                f"the checkpoint {str(path)!r} was saved after step {metadata.step}, which does not match its name\n"
                f"  rename it to {expected.name}, or move it to another folder"
            )
        return path, tuple(problems)
    return None, tuple(problems)


def latest_checkpoint(folder: Path) -> Path | None:
    """Return the newest valid checkpoint in `folder`, or None. Warns about each newer, corrupt one."""
    checkpoint, problems = find_last_valid_checkpoint(folder)
    consequence = "the one before it is used" if checkpoint else "there is none before it"
    for problem in problems:
        warnings.warn(f"{problem}; {consequence}", stacklevel=2)
    return checkpoint


def folder_checksums(folder: Path, relative_to: Path) -> dict[str, str]:
    """Return the checksum of every file under `folder` by its path relative to `relative_to`."""
    return {path.relative_to(relative_to).as_posix(): file_checksum(path) for path in list_files(folder)}


# --- logs of resumed runs ---


def merge_earlier_logs(record: RunRecord, metadata: CheckpointMetadata | None) -> tuple[RunRecord, tuple[str, ...]]:
    """Prepend the logs saved before a resume to `record`, if the number of ranks did not change.

    Args:
        metadata: The checkpoint the run resumed from. Read it before the run, which may delete it.

    Returns:
        The merged record, and messages about corrupt log segments that were left out.
    """
    if metadata is None or metadata.num_workers + metadata.num_services != len(record.logs):
        return record, ()
    ranks_per_step: Counter[int] = Counter()
    for name in metadata.log_checksums:
        step = name.partition("-")[0]
        if step.isdecimal():
            ranks_per_step[int(step)] += 1
    if any(count != len(record.logs) for count in ranks_per_step.values()):  # some ranks were lost
        return record, ()
    segments, problem = _read_valid_log_segments(metadata, sorted(ranks_per_step, reverse=True), len(record.logs))
    problems = () if problem is None else (problem,)
    try:
        return merge_log_segments(segments, metadata.time, record), problems
    except (AttributeError, TypeError, ValueError, LookupError) as error:
        return record, (f"the log in {str(metadata.path.parent / LOG_DIR)!r} is damaged and was skipped: {error}",)


def read_saved_logs(metadata: CheckpointMetadata) -> Iterator[list[RankLog] | None]:
    """Yield the ranks' logs for each interval between two checkpoints, or None if one of them is corrupt."""
    for _, names in groupby(sorted(metadata.log_checksums), key=lambda name: name.partition("-")[0]):
        try:
            yield [_read_log_segment(metadata, metadata.path.parent / LOG_DIR / name).log for name in names]
        except (OSError, ValueError):
            yield None


def _read_log_segment(metadata: CheckpointMetadata, path: Path) -> LogSegment:
    if file_checksum(path) != metadata.log_checksums.get(path.name):
        raise ValueError("its checksum does not match")
    return load_log_segment(path.read_bytes())


def _read_valid_log_segments(
    metadata: CheckpointMetadata, steps: Sequence[int], num_ranks: int
) -> tuple[list[Sequence[LogSegment]], str | None]:
    """Read the training logs saved with each checkpoint, going back in time until one is corrupt.

    Returns the readable segments, oldest first, and a message about the corrupt one or None.
    """
    logs = metadata.path.parent / LOG_DIR
    segments: list[Sequence[LogSegment]] = []
    for step in steps:
        rank_segments = []
        for rank in range(num_ranks):
            path = log_segment_path(logs, step, rank)
            try:
                rank_segments.append(_read_log_segment(metadata, path))
            except (OSError, ValueError):
                problem = (
                    f"the log {str(path)!r} is damaged or missing: times and byte counts omit the first {step} steps"
                )
                return segments[::-1], problem
        segments.append(rank_segments)
    return segments[::-1], None


# --- paths and cleanup ---


def rank_folder(checkpoint: Path, rank: int) -> Path:
    """Return the folder for one rank's state within a checkpoint."""
    return checkpoint / f"rank-{rank:03d}"


def checkpoint_path(folder: Path, steps: int) -> Path:
    """Return the path of the checkpoint taken after `steps` steps."""
    return folder / f"step-{steps:08d}"


def log_segment_path(logs: Path, steps: int, rank: int) -> Path:
    """Return the path of a rank's log segment that ends at the checkpoint after `steps` steps."""
    return logs / f"{steps:08d}-{rank:03d}.json"


def begin_checkpoint(checkpoint: Path, files: Sequence[Path]) -> None:
    """Mark a checkpoint as incomplete, and record the `files` that the ranks are about to write into it.

    Raises:
        OutputError: If the user has a file under one of these names.
    """
    files = [*files, checkpoint / METADATA_FILE]
    remove_checkpoint(checkpoint)
    taken = sorted(set(files).intersection(list_files(checkpoint)))
    if taken:
        raise OutputError(f"cannot write {str(taken[0])!r}: geartrain did not write the file that is there\n  move it")
    write_file(checkpoint / _INCOMPLETE_FILE, b"")
    record_files(checkpoint, files)


def commit_checkpoint(checkpoint: Path, metadata: bytes) -> None:
    """Write `checkpoint.json`, once all other files are complete. From then on, runs resume from the checkpoint."""
    write_files_atomically({checkpoint / METADATA_FILE: metadata})
    (checkpoint / _INCOMPLETE_FILE).unlink(missing_ok=True)


def remove_checkpoint(checkpoint: Path) -> None:
    """Delete a checkpoint, complete or not. Files that the user added stay, and so does a folder of the user."""
    marker = checkpoint / _INCOMPLETE_FILE
    if not (exists(checkpoint / RECORD_FILE) or exists(marker)):
        return
    if checkpoint / METADATA_FILE in written_files(checkpoint.parent, checkpoint.name):
        # First, so that a partly deleted checkpoint is never loaded.
        with suppress(OSError):  # a full disk, on which deleting matters most
            write_file(marker, b"")
        (checkpoint / METADATA_FILE).unlink()
    remove_tree(checkpoint / STAGING_DIR)
    remove_written_files(checkpoint.parent, checkpoint.name)
    marker.unlink(missing_ok=True)
    remove_empty_folders(checkpoint)
    logger.info("Deleted the checkpoint %s", checkpoint)


def remove_checkpoints_after(folder: Path, steps: int) -> None:
    """Delete checkpoints and logs later than `steps`, and all incomplete checkpoints. Damaged ones are set aside."""
    check_checkpoint_formats(folder)
    complete = list_checkpoints(folder)
    for path, names in _checkpoint_folders(folder).items():
        is_incomplete = _INCOMPLETE_FILE in names and METADATA_FILE not in names
        is_later = int(path.name.removeprefix("step-")) > steps
        if is_later and path in complete and _is_damaged(path):
            _set_aside(path)
        elif is_incomplete or is_later:
            remove_checkpoint(path)
    for path in written_files(folder, LOG_DIR):
        step = path.name.partition("-")[0]
        if step.isdecimal() and int(step) > steps:
            path.unlink()


def _is_damaged(checkpoint: Path) -> bool:
    try:
        read_checkpoint_metadata(checkpoint).verify_checksums()
    except ConfigurationError:
        return True
    return False


def _set_aside(checkpoint: Path) -> None:
    """Free a checkpoint's name. Under another one, its files count as the user's; see `written_files`."""
    target = checkpoint.with_name(f"damaged-{checkpoint.name}")
    while exists(target):
        target = target.with_name(f"damaged-{target.name}")
    for path in list_files(checkpoint):  # an object store cannot rename a folder
        move_file(path, target / path.relative_to(checkpoint).as_posix())
    remove_empty_folders(checkpoint)
    logger.warning("Moved the damaged checkpoint to %s; delete it if you do not need it", target)
