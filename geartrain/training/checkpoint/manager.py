"""Saves and restores the state of every rank with `torch.distributed.checkpoint`.

Each rank writes independently (`no_dist`), because collective planning would send messages that a run without
checkpoints does not send. All workers save after the same step. That barrier is the only cost in virtual time, and it
affects the run if the strategy lets workers drift apart.

A checkpoint is written under a temporary name and renamed by rank 0 once all ranks are done, so a killed run leaves the
last complete one. The last two are kept, with a checksum per file, so a run can fall back if one is corrupt. A resumed
run's clock continues from the time of the checkpoint. See `geartrain.training.checkpoint.files` for the layout.
"""

from __future__ import annotations

import pickle
import random
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from geartrain.common.errors import ConfigurationError, OutputError
from geartrain.common.write import lock_folder, make_folder, report_write_errors, write_files_atomically
from geartrain.perf.capture.accounting import uncharged
from geartrain.perf.trace.files import checksummed_json
from geartrain.perf.trace.log_segments import LogSegmenter
from geartrain.training.checkpoint.files import (
    FORMAT_VERSION,
    LOG_DIR,
    METADATA_FILE,
    checkpoint_path,
    file_checksum,
    folder_checksums,
    log_segment_path,
    rank_folder,
    remove_checkpoint,
    remove_checkpoints_after,
    temp_checkpoint_path,
)
from geartrain.training.checkpoint.files import CheckpointMetadata as CheckpointMetadata
from geartrain.training.checkpoint.files import find_last_valid_checkpoint as find_last_valid_checkpoint
from geartrain.training.checkpoint.files import latest_checkpoint as latest_checkpoint
from geartrain.training.checkpoint.files import list_checkpoints as list_checkpoints
from geartrain.training.checkpoint.files import merge_earlier_logs as merge_earlier_logs
from geartrain.training.checkpoint.files import read_checkpoint_metadata as read_checkpoint_metadata
from geartrain.training.core.context import Context
from geartrain.training.core.control_plane import CHECKPOINT, WORKER_LOST
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.worker import Service

_NO_CHECKSUMS: Mapping[str, str] = {}

NUM_CHECKPOINTS_KEPT = 2
"""Number of complete checkpoints to keep, in case the newest is corrupt."""


@dataclass(frozen=True, kw_only=True)
class CheckpointConfig:
    """Configures where and how often a run saves checkpoints, and which one it resumes from.

    Args:
        folder: Checkpoint folder, used by this run only.
        every: Steps between checkpoints. 0 disables periodic saving.
        resume: Checkpoint to resume from; see `latest_checkpoint`. None starts from scratch and discards the
            checkpoints in the folder.
        resume_time: Clock time in seconds at which the run resumes. Defaults to the time of the checkpoint.
    """

    folder: Path
    every: int = 0
    resume: Path | None = None
    resume_time: float | None = None

    def __post_init__(self) -> None:
        if self.every < 0:
            raise ConfigurationError(f"a checkpoint every {self.every} steps cannot be; give 1 or more")
        # Rank processes may have a different working directory.
        object.__setattr__(self, "folder", self.folder.absolute())
        object.__setattr__(self, "resume", self.resume.absolute() if self.resume else None)


class CheckpointManager:
    """Saves and restores one rank's state, in coordination with the other ranks.

    Args:
        config: Checkpoint folder, interval and resume point.
        run: Values that identify the run (strategy, task, seed, ...). Checkpoints of other runs are rejected.
        ctx: This rank's context.
        strategy: Reshards the state if the number of workers has changed.

    Attributes:
        checkpoint_time: Clock time in seconds of the checkpoint being resumed, or 0 for a new run.
    """

    def __init__(self, config: CheckpointConfig, run: dict[str, Any], ctx: Context, strategy: Strategy) -> None:
        if ctx.meta:
            raise ConfigurationError("a timing-only run (meta=True) has no state to save; leave out the checkpoints")
        self._config, self._run_identity, self._ctx, self._strategy = config, run, ctx, strategy
        self._resumed_from = read_checkpoint_metadata(config.resume) if config.resume else None
        if self._resumed_from:
            self._resumed_from.check_resumable(run, strategy, ctx.num_workers, ctx.world_size - ctx.num_workers)
            self._resumed_from.verify_checksums(ctx.rank if self.has_same_num_workers else None)
        self._control_log = ctx.control_plane.open_control_log(CHECKPOINT)
        self._ranks_by_status: dict[tuple[str, int], set[int]] = defaultdict(set)
        self._live_ranks = set(range(ctx.world_size))
        self._state_checksums: dict[int, dict[str, str]] = defaultdict(dict)
        self._log_checksums = dict(self._resumed_from.log) if self._resumed_from and self.has_same_num_workers else {}
        self._resume_count = self._resumed_from.process + 1 if self._resumed_from else 0
        self.checkpoint_time = self._resumed_from.moment if self._resumed_from else 0.0
        self._start_time = self.checkpoint_time if config.resume_time is None else config.resume_time
        self._log_segmenter = LogSegmenter(self._resume_count, self._start_time)
        self._saving_enabled = config.every > 0 or ctx.control_plane.elastic
        self._folder_lock = ExitStack()
        if ctx.rank == 0 and self._saving_enabled:
            make_folder(config.folder)
            self._folder_lock.enter_context(lock_folder(config.folder))
            with report_write_errors(config.folder):
                remove_checkpoints_after(config.folder, self._resumed_from.step if self._resumed_from else 0)

    def close(self) -> None:
        """Release the lock on the checkpoint folder."""
        self._folder_lock.close()

    @property
    def first_step(self) -> int:
        """The index of the first step to run: 0, or the step count of the resumed checkpoint."""
        return self._resumed_from.step if self._resumed_from else 0

    @property
    def has_same_num_workers(self) -> bool:
        """Whether the run has as many workers as the checkpoint it resumes from."""
        return self._resumed_from is None or self._resumed_from.num_workers == self._ctx.num_workers

    def is_due(self, steps: int) -> bool:
        """Return whether a checkpoint should be saved after `steps` steps."""
        return self._config.every > 0 and steps % self._config.every == 0

    def load(self) -> dict[str, Any] | None:
        """Return the state that this worker passed to `save`, or None for a new run.

        If the number of workers has changed, the "worker" entry is resharded and the other entries come from worker 0.
        """
        if self._resumed_from is None:
            return None
        rank = self._ctx.rank
        with uncharged():
            if self.has_same_num_workers:
                return dict(_read_rank_state(self._resumed_from, rank))
            states = _LazyRankStates(self._resumed_from)
            state = dict(states[0], random=states[rank]["random"] if rank < len(states) else None)
            workers = _LazyWorkerStates(states)
            state["worker"] = self._strategy.reshard_state(workers, rank, self._ctx.num_workers)
            return state

    def restore_rng_and_clock(self, random_state: Mapping[str, Any] | None) -> None:
        """Restore the RNG state and the clock. Call on all ranks after everything else is loaded."""
        if random_state is not None:
            with uncharged():
                _set_rng_state(self._ctx, random_state)
        if self._start_time > 0:
            self._ctx.control_plane.resume_clock_at(self._start_time)

    def save(self, steps: int, state: Callable[[], dict[str, Any]]) -> None:
        """Save a checkpoint. All workers must call this after the same step.

        `state` is called only once every worker has finished that step.
        """
        with uncharged():
            self._post_status("ready", steps)
            self._wait_for_status("ready", steps)
            self._write(steps, state())
            self._wait_for_status("saved", steps)
            if self._ctx.rank == min(self._live_ranks):
                self._finalize_checkpoint(steps)
            self._state_checksums.pop(steps, None)

    def manage_service(self, service: Service) -> None:
        """Restore a service's state, and start a background task that saves it whenever the workers save."""
        if self._resumed_from is not None:
            rank = self._resumed_from.num_workers + self._ctx.rank - self._ctx.num_workers
            with uncharged():
                state = _read_rank_state(self._resumed_from, rank)
                service.load_state_dict(state["service"])
            self.restore_rng_and_clock(state["random"])
        else:
            self.restore_rng_and_clock(None)
        if self._saving_enabled:
            self._ctx.spawn(lambda: self._service_save_loop(service), "checkpoints", daemon=True)

    def _service_save_loop(self, service: Service) -> None:
        steps = self.first_step
        with uncharged():
            while True:
                steps = self._wait_for_next_save(steps)
                self._write(steps, {"service": service.state_dict()})
                self._wait_for_status("saved", steps)

    def _post_status(
        self, status: str, steps: int, state: Mapping[str, str] = _NO_CHECKSUMS, log: Mapping[str, str] = _NO_CHECKSUMS
    ) -> None:
        """Post this rank's status ("ready" or "saved") and its file checksums to the control log."""
        self._control_log.post([status, steps, self._ctx.rank, dict(state), dict(log)])

    def _wait_for_status(self, status: str, steps: int) -> None:
        """Block until all live workers (for "saved": all live ranks) have posted `status`."""
        while not self._all_ranks_posted(status, steps):
            self._read_control_log()

    def _wait_for_next_save(self, after: int) -> int:
        """Block until all workers are ready to save at a step later than `after`, and return that step."""
        while True:
            ready = [steps for status, steps in self._ranks_by_status if status == "ready" and steps > after]
            if ready and self._all_ranks_posted("ready", min(ready)):
                return min(ready)
            self._read_control_log()

    def _all_ranks_posted(self, status: str, steps: int) -> bool:
        needed = {rank for rank in self._live_ranks if status == "saved" or rank < self._ctx.num_workers}
        return needed <= self._ranks_by_status[status, steps]

    def _read_control_log(self) -> None:
        for entry in self._control_log.wait():
            if entry[0] == WORKER_LOST:
                self._live_ranks.discard(entry[1])
                continue
            status, steps, rank, state, log = entry
            self._ranks_by_status[status, steps].add(rank)
            self._state_checksums[steps].update(state)
            self._log_checksums.update(log)

    def _write(self, steps: int, state: dict[str, Any]) -> None:
        from geartrain.training.checkpoint.serialization import write_state  # slow to import

        ctx, folder = self._ctx, self._config.folder
        checkpoint = temp_checkpoint_path(folder, steps)
        state_folder, segment_path = (
            rank_folder(checkpoint, ctx.rank),
            log_segment_path(folder / LOG_DIR, steps, ctx.rank),
        )
        with _remove_on_failure(state_folder):
            write_state(state_folder, {**state, "random": _get_rng_state(ctx)})
            with report_write_errors(segment_path):
                segment_path.parent.mkdir(parents=True, exist_ok=True)
            segment = self._log_segmenter.next_segment(ctx.control_plane.written(), ctx.control_plane.link_bytes())
            write_files_atomically({segment_path: pickle.dumps(segment)})
        self._post_status(
            "saved", steps, folder_checksums(state_folder, checkpoint), {segment_path.name: file_checksum(segment_path)}
        )

    def _finalize_checkpoint(self, steps: int) -> None:
        """Write the metadata and rename the checkpoint. Runs on the lowest live rank after all have saved."""
        info = {
            "format": FORMAT_VERSION,
            "step": steps,
            "run": self._run_identity,
            "num_workers": sum(rank < self._ctx.num_workers for rank in self._live_ranks),
            "num_services": self._ctx.world_size - self._ctx.num_workers,
            "ranks": sorted(self._live_ranks),
            "moment": self._ctx.clock.now(),
            "process": self._resume_count,
            "state": self._state_checksums[steps],
            "log": self._log_checksums,
        }
        folder, checkpoint = self._config.folder, temp_checkpoint_path(self._config.folder, steps)
        write_files_atomically({checkpoint / METADATA_FILE: checksummed_json(info)})
        with report_write_errors(checkpoint_path(folder, steps)):
            checkpoint.rename(checkpoint_path(folder, steps))
            for old in list_checkpoints(folder)[:-NUM_CHECKPOINTS_KEPT]:
                remove_checkpoint(old)


def _read_rank_state(metadata: CheckpointMetadata, rank: int) -> dict[str, Any]:
    """Read the state that one rank saved."""
    # Imported lazily: it takes as long to import as PyTorch itself, and most runs save nothing.
    from geartrain.training.checkpoint.serialization import read_state

    state: dict[str, Any] = read_state(metadata.state_folder(rank))
    return state


@contextmanager
def _remove_on_failure(folder: Path) -> Iterator[None]:
    """Delete `folder` if writing fails, to free space on a full disk."""
    try:
        yield
    except OutputError:
        shutil.rmtree(folder, ignore_errors=True)
        raise


class _LazyRankStates(Sequence[dict[str, Any]]):
    """The saved states of all workers, each read from disk on access."""

    def __init__(self, metadata: CheckpointMetadata) -> None:
        self._metadata = metadata

    def __len__(self) -> int:
        return self._metadata.num_workers

    def __getitem__(self, rank: Any) -> Any:
        if not 0 <= rank < len(self):
            raise IndexError(rank)
        return _read_rank_state(self._metadata, rank)


class _LazyWorkerStates(Sequence[dict[str, Any]]):
    """The saved `Worker.state_dict()` of all workers, each read from disk on access."""

    def __init__(self, states: _LazyRankStates) -> None:
        self._states = states

    def __len__(self) -> int:
        return len(self._states)

    def __getitem__(self, rank: Any) -> Any:
        return self._states[rank]["worker"]


def _get_rng_state(ctx: Context) -> dict[str, Any]:
    state = {
        "upkeep": ctx.control_plane.random_state(),
        "python": random.getstate(),
        "numpy": np.random.get_state(),
        "torch": torch.get_rng_state(),
    }
    if ctx.device.type == "cuda":
        state["cuda"] = torch.cuda.get_rng_state(ctx.device)
    return state


def _set_rng_state(ctx: Context, state: Mapping[str, Any]) -> None:
    ctx.control_plane.load_random_state(state["upkeep"])
    random.setstate(state["python"])
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"])
    if ctx.device.type == "cuda" and "cuda" in state:
        torch.cuda.set_rng_state(state["cuda"], ctx.device)
