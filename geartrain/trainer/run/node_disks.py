"""Finds out whether the nodes of a launch share their output folder, and if not, gives each a checkpoint to resume.

See `geartrain.checkpoint.disks` for what each node saves.
"""

from __future__ import annotations

import io
import itertools
import logging
import os
import shutil
import uuid
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

from geartrain.checkpoint.disks import SHARED_DISK, Disks
from geartrain.checkpoint.files import (
    LOG_DIR,
    METADATA_FILE,
    CheckpointMetadata,
    Checksums,
    checkpoint_path,
    find_last_valid_checkpoint,
    read_checkpoint_metadata,
    remove_checkpoints_after,
)
from geartrain.checkpoint.final_model import WEIGHTS_DIR, atomic_output_folder
from geartrain.checkpoint.retention import Retention
from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.input_files import file_checksum, validate_data
from geartrain.common.options import Option
from geartrain.common.output_files import make_folder, wrap_write_errors, write_files_atomically
from geartrain.common.storage import is_remote
from geartrain.common.written_files import RECORD_FILE
from geartrain.runtime.launch.launch import LaunchedJob
from geartrain.runtime.launch.messages import decode_message, encode_message
from geartrain.trainer.run.resume import CHECKPOINT_DIR, HISTORY_FILE
from geartrain.trainer.run.startup import Startup

logger = logging.getLogger(__name__)

_PIECE_BYTES = 4 * 2**20  # of a file in the store at a time; chosen


def find_disks(launch: LaunchedJob, out: Path | None) -> Disks:
    """Return which processes see the same folder `out`. Without one, each machine has a temporary folder."""
    if launch.topology is None or launch.size == 1 or (out is not None and is_remote(out)):
        return SHARED_DISK
    attempt = launch.on_rank_zero(lambda: uuid.uuid4().hex)
    if out is None:
        machines = launch.topology.machine_by_rank
        leaders = [machines.index(machine) for machine in machines]
    else:
        leaders = _find_first_visible(launch, out, attempt, [0])  # usually the only file that has to be written
        if None in leaders:
            leaders = _find_first_visible(launch, out, f"{attempt}-all", range(launch.size))
    if not any(leaders):
        return SHARED_DISK
    return Disks(tuple(leaders), attempt)


def find_storage(launch: LaunchedJob, out: Path | None, num_workers: int) -> tuple[Disks, tuple[int, ...]]:
    """Return the disks on which a run saves, and the processes that must save through rank 0 instead.

    They must on a pool, whose other machines keep nothing, and if some of them hold no replica, as a server does not.
    """
    if launch.topology is not None and launch.is_on_pool and not (out is not None and is_remote(out)):
        return SHARED_DISK, tuple(rank for rank, machine in enumerate(launch.topology.machine_by_rank) if machine)
    disks = find_disks(launch, out)
    if num_workers < launch.size:
        return SHARED_DISK, tuple(rank for rank in range(launch.size) if disks.leader(rank) != 0)
    return disks, ()


def _find_first_visible(launch: LaunchedJob, out: Path, token: str, writers: Sequence[int]) -> list[Any]:
    """Let each of `writers` create a file, and return for each process the first writer whose file it sees."""
    markers = {rank: out / f".rank-{rank}-{token}" for rank in writers}
    with ExitStack() as stack:
        with launch.together():
            if launch.rank in markers:
                make_folder(out)
                markers[launch.rank].touch()
                stack.callback(markers[launch.rank].unlink, missing_ok=True)
        return launch.all_gather(next((rank for rank, marker in markers.items() if marker.exists()), None))


def share_newest_checkpoint(launch: LaunchedJob, disks: Disks, out: Path, own: Startup) -> Startup:
    """Bring the newest checkpoint of any disk to all of them, and return this process's point to resume from.

    If the disks have the state of every worker between them, each gets that of its own workers, and the run resumes
    exactly. Otherwise all resume from one disk's checkpoint, as after a change in the number of workers. Partial
    checkpoints count only if all parts of their step exist.

    Args:
        own: On the leader of a disk, what it has found there.
    """
    found = _skip_incomplete_steps(launch, disks, out / CHECKPOINT_DIR, own)
    notes = [f"on the node of rank {rank}: {note}" for rank, each in enumerate(found) for note in each.notes]
    starts = {rank: each.checkpoint for rank, each in enumerate(found) if each.checkpoint is not None}
    if not starts:
        return Startup(notes=tuple(notes))
    newest = max(starts.values(), key=lambda start: (start.step, start.resume_count, -start.ranks[0]))
    parts = {}
    for rank, start in starts.items():
        if (start.step, start.attempt) == (newest.step, newest.attempt):
            parts[rank] = start

    holders = {tuple(part.ranks): rank for rank, part in parts.items()}
    active: Sequence[int] = range(launch.size)
    if newest.active_ranks and max(newest.active_ranks) < launch.size:
        active = newest.active_ranks
    wanted = {}
    for leader in set(disks.leader_by_rank):
        workers = [worker for worker, rank in enumerate(active) if disks.leader(rank) == leader]
        wanted[leader] = tuple(workers or newest.ranks)  # a standby node can use any
    is_complete = newest.workers_on_all_disks == len(active) and set(wanted.values()) <= set(holders)
    if newest.is_partial and not is_complete:
        raise _missing_stages_error(newest, "the workers are now divided differently among the nodes")
    if not is_complete:
        wanted = dict.fromkeys(wanted, tuple(newest.ranks))
    sources = {}
    for leader, ranks in sorted(wanted.items()):
        if leader not in parts or tuple(parts[leader].ranks) != ranks:
            sources[leader] = holders[ranks]
    if newest.workers_on_all_disks and not is_complete:
        notes.append(
            f"not every worker's state of step {newest.step} was found, so all continue from that on the node of "
            f"rank {holders[tuple(newest.ranks)]}"
        )
    _copy_checkpoints(launch, out / CHECKPOINT_DIR, newest.step, sources, with_logs=True)
    start = read_checkpoint_metadata(checkpoint_path(out / CHECKPOINT_DIR, newest.step))
    return Startup(checkpoint=start, resumes_own_state=is_complete, notes=tuple(notes))


def _skip_incomplete_steps(launch: LaunchedJob, disks: Disks, folder: Path, own: Startup) -> list[Startup]:
    """Go back from partial checkpoints that some node has not saved, and return what each process has found then.

    Raises:
        ConfigurationError: If the disk of a stage is missing. Nothing is deleted, so that it can be brought back.
    """
    skipped: list[CheckpointMetadata] = []
    while True:
        found = launch.all_gather(own)
        starts = [each.checkpoint for each in found if each.checkpoint is not None]
        if not starts:
            if skipped:
                _discard_first_checkpoint(launch, disks, folder, skipped)
            return found
        newest = max(starts, key=lambda start: (start.step, start.resume_count))
        parts = [start for start in starts if (start.step, start.attempt) == (newest.step, newest.attempt)]
        missing = set(range(newest.workers_on_all_disks))
        for part in parts:
            missing -= set(part.ranks)
        if not newest.is_partial or not missing:
            return found

        has_trained_here = launch.all_gather((folder / RECORD_FILE).exists())
        if sum(has_trained_here) < newest.workers_on_all_disks:
            raise _missing_stages_error(newest, f"no node has the part of rank {min(missing)}")
        skipped.append(newest)
        if found[launch.rank].checkpoint in parts:
            path, problems = find_last_valid_checkpoint(folder, before=newest.step)
            own = own.with_notes(f"skipped step {newest.step}, which not all nodes have saved", *problems)
            own = replace(own, checkpoint=None if path is None else read_checkpoint_metadata(path))


def _discard_first_checkpoint(
    launch: LaunchedJob, disks: Disks, folder: Path, skipped: Sequence[CheckpointMetadata]
) -> None:
    """Delete the parts of a run's first checkpoint if it was killed while saving it. Otherwise raise an error."""
    newest = skipped[0]
    saved_steps = {name.partition("-")[0] for name in newest.log_checksums}
    is_first = len(skipped) == 1 and len(saved_steps) == 1 and newest.resume_count == 0
    is_unsafe = False
    if disks.is_leader(launch.rank):
        _, problems = find_last_valid_checkpoint(folder)
        is_unsafe = bool(problems) or (folder.parent / WEIGHTS_DIR).exists()
    if any(launch.all_gather(is_unsafe)) or not is_first:
        raise _missing_stages_error(newest, "the nodes have no valid checkpoint in common")
    if disks.is_leader(launch.rank):
        with wrap_write_errors(folder):
            remove_checkpoints_after(folder, 0)


def _missing_stages_error(checkpoint: CheckpointMetadata, problem: str) -> ConfigurationError:
    return ConfigurationError(
        "cannot resume from step {}: each node has saved only its own pipeline stages, and {}\n"
        "  resume with the {} workers and the folders of that run, or start again with {}",
        checkpoint.step,
        problem,
        checkpoint.workers_on_all_disks,
        Option("overwrite", True),
    )


def collect_weights(launch: LaunchedJob, own: Path | None, target: Path) -> None:
    """Merge the partial checkpoints of all disks into the folder `target` of rank 0. All processes must call this.

    The files go from disk to disk in small pieces, so no node needs memory for another one's weights.

    Args:
        own: On the leader of a disk, its distributed checkpoint if it has one. It may be `target`.
    """
    from geartrain.checkpoint.dcp import merge_partial_weights  # slow to import

    senders = [rank for rank, has_part in enumerate(launch.all_gather(own is not None)) if has_part]
    prefix = launch.new_prefix()
    with launch.together(has_deadline=False):
        if launch.rank != 0:
            if own is not None:
                _send_weights(launch, f"{prefix}/from-{launch.rank}", own)
            return
        with atomic_output_folder(target) as staging, wrap_write_errors(target):
            parts = {rank: staging / f"rank-{rank}" for rank in senders}
            for rank, part in parts.items():
                if rank == 0 and own is not None:
                    shutil.copytree(own, part)
                else:
                    part.mkdir()
                    _receive_weights(launch, f"{prefix}/from-{rank}", part)
            merge_partial_weights(list(parts.values()), staging)
            for part in parts.values():
                shutil.rmtree(part)


def share_best_checkpoint(launch: LaunchedJob, disks: Disks, out: Path, retention: Retention) -> None:
    """Copy the best checkpoint to the disks that lack it. The first process, which exports it, may be on a new node."""
    folder = out / CHECKPOINT_DIR
    found = launch.all_gather(retention.find_best(folder) if disks.is_leader(launch.rank) else None)
    candidates = {rank: each for rank, each in enumerate(found) if each is not None}
    if not candidates or retention.best_metric is None:
        return
    sign = 1 if retention.lower_is_better else -1
    values = {rank: (sign * each.metrics[retention.best_metric], each.step) for rank, each in candidates.items()}
    source = min(values, key=values.__getitem__)
    lacking = [leader for leader in sorted(set(disks.leader_by_rank)) if values.get(leader) != values[source]]
    if candidates[source].is_partial:  # never replace a node's own part; only a standby rank 0 needs a copy
        has_step = launch.on_rank_zero(checkpoint_path(folder, candidates[source].step).exists)
        lacking = [] if has_step else [0]
    _copy_checkpoints(launch, folder, candidates[source].step, dict.fromkeys(lacking, source), with_logs=False)


def copy_to_standby_disks(launch: LaunchedJob, disks: Disks, active_ranks: Sequence[int], weights: Path) -> None:
    """Fill the folder `weights` on the disks to which no worker has written. All processes must call this."""
    source = disks.leader(active_ranks[0])
    targets = set(disks.leader_by_rank) - {disks.leader(rank) for rank in active_ranks}
    prefix = launch.new_prefix()
    with launch.together(has_deadline=False):
        for target in sorted(targets):
            if launch.rank == source:
                _send_weights(launch, f"{prefix}/to-{target}", weights)
            elif launch.rank == target:
                _receive_weights(launch, f"{prefix}/to-{target}", weights)


def _send_weights(launch: LaunchedJob, channel: str, folder: Path) -> None:
    paths = [path for path in folder.rglob("*") if path.is_file()]
    paths.sort(key=lambda path: path.name == ".metadata")  # last, because it marks the weights as complete
    checksums = {path.relative_to(folder).as_posix(): file_checksum(path) for path in paths}
    launch.send(f"{channel}/offer", encode_message({"state": checksums, "logs": {}}))
    for name in checksums:
        with (folder / name).open("rb") as file:
            _send_file(launch, f"{channel}/{name}", file)


def _receive_weights(launch: LaunchedJob, channel: str, folder: Path) -> None:
    message = decode_message(launch.receive(f"{channel}/offer"))
    offer = validate_data(_FileList, message, "the message", "list of files", ConfigurationError)
    for name, checksum in offer.state.items():
        path = folder / name
        with wrap_write_errors(path):
            path.parent.mkdir(exist_ok=True)
            with path.open("wb") as file:
                _receive_file(launch, f"{channel}/{name}", file)
        if file_checksum(path) != checksum:
            raise RunError(f"the copy of {name} is damaged; the nodes that have trained hold the model")


@dataclass(frozen=True)
class _FileList:
    """The checksums of the files that a node offers. Their names are validated, since they come from the network."""

    state: Checksums
    logs: Checksums


def _copy_checkpoints(
    launch: LaunchedJob, folder: Path, step: int, sources: Mapping[int, int], *, with_logs: bool
) -> None:
    """Give each rank in `sources` the checkpoint of `step` that its source has. All processes must call this."""
    checkpoint = checkpoint_path(folder, step)
    prefix = launch.new_prefix()
    # A copy replaces the checkpoint only once all are complete, because two nodes may be swapping theirs.
    with ExitStack() as stack, launch.together(has_deadline=False):
        for target, source in sources.items():
            channel = f"{prefix}/to-{target}"
            if launch.rank == source:
                _send_checkpoint(launch, channel, checkpoint, with_logs=with_logs)
            elif launch.rank == target:
                logger.info("Copying the checkpoint of step %d from the node of rank %d", step, source)
                make_folder(folder)
                staging = stack.enter_context(atomic_output_folder(checkpoint))
                _receive_checkpoint(launch, channel, checkpoint, staging)
    with launch.together(has_deadline=False):
        pass  # the other ranks of a node read the copy next


def _send_checkpoint(launch: LaunchedJob, channel: str, checkpoint: Path, *, with_logs: bool) -> None:
    metadata = read_checkpoint_metadata(checkpoint)
    state = {**metadata.state_checksums, METADATA_FILE: file_checksum(checkpoint / METADATA_FILE)}
    logs = {}
    if with_logs:
        for name in (HISTORY_FILE, *(f"{LOG_DIR}/{name}" for name in metadata.log_checksums)):
            if checksum := file_checksum(checkpoint.parent / name):
                logs[name] = checksum
    launch.send(f"{channel}/offer", encode_message({"state": state, "logs": logs}))
    needed = decode_message(launch.receive(f"{channel}/needed"))
    paths = {name: checkpoint / name for name in state} | {name: checkpoint.parent / name for name in logs}
    for name in needed:
        with paths[name].open("rb") as file:
            _send_file(launch, f"{channel}/{name}", file)


def _receive_checkpoint(launch: LaunchedJob, channel: str, checkpoint: Path, staging: Path) -> None:
    message = decode_message(launch.receive(f"{channel}/offer"))
    offer = validate_data(_FileList, message, "the message", "list of files", ConfigurationError)
    # Under ddp, the weights and the optimizer are the same on all nodes, although their files have other names.
    at_hand = {file_checksum(path): path for path in checkpoint.glob("*.distcp")}
    needed = [name for name, checksum in offer.state.items() if checksum not in at_hand]
    logs = [name for name, checksum in offer.logs.items() if file_checksum(checkpoint.parent / name) != checksum]
    launch.send(f"{channel}/needed", encode_message([*needed, *logs]))
    for name, checksum in offer.state.items():
        path = staging / name
        with wrap_write_errors(path):
            path.parent.mkdir(exist_ok=True)
            with path.open("wb") as file:
                if checksum in at_hand:
                    with at_hand[checksum].open("rb") as own:
                        shutil.copyfileobj(own, file)
                else:
                    _receive_file(launch, f"{channel}/{name}", file)
                file.flush()
                os.fsync(file.fileno())
    read_checkpoint_metadata(staging).verify_checksums()
    for name in logs:
        content = io.BytesIO()
        _receive_file(launch, f"{channel}/{name}", content)
        make_folder((checkpoint.parent / name).parent)
        write_files_atomically({checkpoint.parent / name: content.getvalue()})


def _send_file(launch: LaunchedJob, name: str, file: IO[bytes]) -> None:
    for index in itertools.count():
        piece = file.read(_PIECE_BYTES)
        launch.send(f"{name}/piece-{index}", piece)
        if len(piece) < _PIECE_BYTES:
            return


def _receive_file(launch: LaunchedJob, name: str, file: IO[bytes]) -> None:
    for index in itertools.count():
        piece = launch.receive(f"{name}/piece-{index}")
        file.write(piece)
        if len(piece) < _PIECE_BYTES:
            return
