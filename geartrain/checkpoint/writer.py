"""Writes the ranks' snapshots to a checkpoint and commits it, at once or in a thread beside the training.

1. The first rank marks the checkpoint as incomplete, and records the files to come.
2. The workers list their shards, so that each is written once.
3. Every rank writes its own files, and posts their checksums.
4. The lowest live rank merges the metadata, commits the checkpoint, and deletes those that are no longer needed.

If nodes share no storage, the ranks of each disk do all this among themselves. If their checkpoints are partial, they
wait for the commits of all other disks before they delete any.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from geartrain.checkpoint.barrier import CheckpointAbandoned, CheckpointBarrier
from geartrain.checkpoint.disks import SHARED_DISK, Disks
from geartrain.checkpoint.files import (
    LOG_DIR,
    begin_checkpoint,
    checkpoint_path,
    commit_checkpoint,
    folder_checksums,
    log_segment_path,
    rank_folder,
    remove_checkpoint,
)
from geartrain.checkpoint.retention import Retention
from geartrain.checkpoint.serialization import STATE_FILE, TENSOR_FILE, write_state
from geartrain.common.errors import OutputError
from geartrain.common.input_files import file_checksum
from geartrain.common.output_files import check_claim, claim_folder, wrap_write_errors
from geartrain.common.storage import is_remote, remove_tree, write_file
from geartrain.common.stored_formats import CHECKPOINT
from geartrain.common.written_files import record_files
from geartrain.core.context import Context
from geartrain.core.control_plane import CHECKPOINT_WRITE_LOG_NAME
from geartrain.core.trace.run_files import checksummed_json

if TYPE_CHECKING:
    from geartrain.checkpoint.dcp import DistributedCheckpointWriter

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """What one rank contributes to a checkpoint.

    Attributes:
        steps: Number of completed training steps.
        ranks: The ranks that took a snapshot, and write to this disk.
        state: This rank's state, apart from that of its `Worker`.
        shards: Holds the state of the `Worker`. None on a service.
        log_segment: The rank's log since the previous checkpoint, serialized.
        metadata: The fields of `CheckpointMetadata` that are known before anything is written.
        other_logs: The `log_segment` of each rank that writes to another disk, if this rank is to save them.
    """

    steps: int
    ranks: Sequence[int]
    state: Mapping[str, Any]
    shards: DistributedCheckpointWriter | None
    log_segment: bytes
    metadata: Mapping[str, Any]
    other_logs: Mapping[int, bytes] = field(default_factory=dict)


class CheckpointWriter:
    """One rank's part in writing checkpoints, one at a time.

    Args:
        log_checksums: Those of the log segments from before a resume.
        background: Whether training continues during `write`.
        survives_failures: Whether a checkpoint that cannot be written is only abandoned, instead of ending the run.

    Attributes:
        failure: Why this rank could not write the last checkpoint, if it survives that.
    """

    def __init__(
        self,
        ctx: Context,
        folder: Path,
        retention: Retention,
        log_checksums: Mapping[str, str],
        *,
        background: bool,
        survives_failures: bool = False,
        disks: Disks = SHARED_DISK,
    ) -> None:
        self._ctx = ctx
        self._folder = folder
        self._retention = retention
        self._log_checksums = dict(log_checksums)
        self._background = background
        self._survives_failures = survives_failures
        self.failure: OutputError | None = None
        self._has_written = False
        self._barrier = disks.open_barrier(ctx, CHECKPOINT_WRITE_LOG_NAME, poll=background)
        self._all_disks: CheckpointBarrier | None = None
        if disks.are_partial:
            leaders = sorted(set(disks.leader_by_rank))
            self._all_disks = CheckpointBarrier(ctx, "checkpoint commits", poll=background, ranks=leaders)
        self._claim: bytes | None = None
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        self._committed = deque[int]()

    def claim_remote_folder(self) -> None:
        """Make any other run that writes to the same URL stop at its next checkpoint. Call on rank 0."""
        if is_remote(self._folder):
            self._claim = claim_folder(self._folder)

    def start(self, snapshot: Snapshot) -> None:
        """Write `snapshot` in a thread. Call `wait` before the next one."""

        def write_and_keep_error() -> None:
            try:
                self.write(snapshot)
            except Exception as error:
                self._error = error

        self._thread = threading.Thread(target=write_and_keep_error, name="checkpoint writer", daemon=True)
        self._thread.start()

    def take_committed(self) -> list[int]:
        """Return the steps of the checkpoints that this rank has committed since the last call.

        Raises the error of a write in the background, if there was one.
        """
        if self._error is not None:
            raise self._error
        return [self._committed.popleft() for _ in range(len(self._committed))]

    def take_written(self) -> bool:
        """Return whether this rank has done its part of a checkpoint since the last call."""
        has_written = self._has_written
        self._has_written = False
        return has_written

    def wait(self) -> None:
        """Wait for the write in the background, and raise its error."""
        if self._thread is not None:
            self._thread.join()
        if self._error is not None:
            raise self._error

    def close(self, timeout: float) -> None:
        """Give a write in the background `timeout` seconds to finish, and abandon it then."""
        if self._thread is not None:
            self._thread.join(timeout)
        self._barrier.close()
        if self._all_disks is not None:
            self._all_disks.close()

    def write(self, snapshot: Snapshot) -> None:
        """Write this rank's files, and commit the checkpoint if it falls to this rank. All ranks must call this."""
        checkpoint = checkpoint_path(self._folder, snapshot.steps)
        self.failure = None
        try:
            self._write(checkpoint, snapshot)
            self._has_written = True
        except CheckpointAbandoned:  # the rank that failed reports why
            logger.info("Abandoned the checkpoint %s", checkpoint)
        except Exception as error:
            if self._survives_failures and isinstance(error, OutputError):
                self._barrier.abandon(snapshot.steps)
                self.failure = error
                return
            if self._background:  # otherwise the error ends the run before anyone has waited for long
                self._barrier.abandon(snapshot.steps)
                if self._all_disks is not None:
                    self._all_disks.abandon(snapshot.steps)
            raise

    def _write(self, checkpoint: Path, snapshot: Snapshot) -> None:
        rank = self._ctx.rank
        barrier = self._barrier
        steps = snapshot.steps
        shards = snapshot.shards
        if rank == snapshot.ranks[0]:
            self._begin(checkpoint, snapshot)
        if snapshot.ranks[0] not in barrier.arrive_and_wait("begun", steps, services=True):
            logger.info("Skipped the checkpoint of step %d: the worker that begins it was lost", steps)
            return

        workers: list[int] = []
        try:
            state = dict(snapshot.state)
            if shards is not None:
                shards.publish_shard_metadata()
                listing = barrier.gather("shards listed", steps)
                workers = list(listing.values)
                state["worker"] = shards.write(workers, listing)
            own_checksums = self._write_rank_files(checkpoint, snapshot, state)
            posted = barrier.arrive_and_wait("written", steps, own_checksums, services=True)
        except Exception:
            self._free_disk_space(checkpoint, shards)
            raise

        state_checksums = {}
        for rank_state_checksums, log_checksums in posted.values():
            state_checksums.update(rank_state_checksums)
            self._log_checksums.update(log_checksums)  # on every rank, since any may have to commit a later one
        if shards is None or rank != min(barrier.live_ranks):
            return
        if all(worker in posted for worker in workers):
            shards.merge(workers)
            self._commit(checkpoint, snapshot, {**state_checksums, **shards.checksums})
        else:  # the previous checkpoint remains the latest
            logger.info("Skipped the checkpoint of step %d: a worker was lost before it wrote its shards", steps)
            with wrap_write_errors(checkpoint):
                remove_checkpoint(checkpoint)

    def _begin(self, checkpoint: Path, snapshot: Snapshot) -> None:
        from geartrain.checkpoint.dcp import list_dcp_files  # slow to import

        self._check_claim()
        files = list_dcp_files(checkpoint, self._ctx.num_workers)
        logs = [log_segment_path(self._folder / LOG_DIR, snapshot.steps, rank) for rank in snapshot.other_logs]
        for rank in snapshot.ranks:
            files += [rank_folder(checkpoint, rank) / name for name in (STATE_FILE, TENSOR_FILE)]
            logs.append(log_segment_path(self._folder / LOG_DIR, snapshot.steps, rank))
        with wrap_write_errors(checkpoint):
            if not is_remote(checkpoint):
                self._folder.stat()  # do not silently begin anew in a folder that was deleted
            begin_checkpoint(checkpoint, files)
            record_files(self._folder, logs)

    def _write_rank_files(self, checkpoint: Path, snapshot: Snapshot, state: Mapping[str, Any]) -> list[dict[str, str]]:
        """Write this rank's state and log. Return the checksums of its files in the checkpoint, and of the log."""
        folder = rank_folder(checkpoint, self._ctx.rank)
        write_state(folder, state)
        log_checksums = {}
        for rank, segment in {self._ctx.rank: snapshot.log_segment, **snapshot.other_logs}.items():
            log_path = log_segment_path(self._folder / LOG_DIR, snapshot.steps, rank)
            with wrap_write_errors(log_path):
                write_file(log_path, segment)
            log_checksums[log_path.name] = file_checksum(log_path)
        checksums = folder_checksums(folder, checkpoint)
        if snapshot.shards is not None:
            checksums.update(snapshot.shards.checksums)
        return [checksums, log_checksums]

    def _free_disk_space(self, checkpoint: Path, shards: DistributedCheckpointWriter | None) -> None:
        """Delete this rank's part of a checkpoint that failed. The next run deletes the rest."""
        if is_remote(checkpoint):
            return
        with suppress(OSError):
            if shards is not None:
                shards.remove_data_file()
            remove_tree(rank_folder(checkpoint, self._ctx.rank))

    def _commit(self, checkpoint: Path, snapshot: Snapshot, state_checksums: Mapping[str, str]) -> None:
        ranks = sorted(self._barrier.live_ranks)
        metadata = {
            **snapshot.metadata,
            "num_workers": sum(rank < self._ctx.num_workers for rank in ranks),
            "ranks": ranks,
            "state_checksums": dict(sorted(state_checksums.items())),
            "log_checksums": self._log_checksums,
        }
        self._check_claim()
        with wrap_write_errors(checkpoint):
            commit_checkpoint(checkpoint, checksummed_json(CHECKPOINT.stamp(metadata)))
        if self._all_disks is not None:
            self._all_disks.arrive_and_wait("committed", snapshot.steps)
        logger.info("Saved the checkpoint %s", checkpoint)
        with wrap_write_errors(checkpoint):
            self._retention.remove_others(self._folder)
        self._committed.append(snapshot.steps)

    def _check_claim(self) -> None:
        if self._claim is not None:
            check_claim(self._folder, self._claim)
