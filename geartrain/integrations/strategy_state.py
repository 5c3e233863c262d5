"""The files that hold a strategy's state next to a checkpoint of a third-party library."""

from __future__ import annotations

import hashlib
import logging
import re
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import nn

from geartrain.attach.job import PROGRESS_KEY
from geartrain.checkpoint.files import Checksums, folder_checksums
from geartrain.checkpoint.resharding import LazyWorkerStates
from geartrain.checkpoint.serialization import read_state, report_invalid_state, write_state
from geartrain.common.errors import ConfigurationError, FormatVersionError, StrategyError
from geartrain.common.input_files import file_checksum
from geartrain.common.output_files import check_no_symlinks, wrap_write_errors, write_files_atomically
from geartrain.common.stored_formats import STATE_FOLDER
from geartrain.common.written_files import record_folder, remove_written_files
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.strategy import Strategy
from geartrain.core.trace.run_files import checksummed_json, read_checksummed_json

logger = logging.getLogger(__name__)

_MANIFEST_FILE = "manifest.json"


@dataclass(frozen=True)
class _StateManifest:
    """Metadata of one worker's saved strategy state: the strategy, file checksums and a hash of the weights.

    The hash, `model`, ties the state to the Lightning or Hugging Face checkpoint that it was saved with.
    """

    strategy: str
    model: str
    files: Checksums


class StrategyStateStore:
    """Saves and loads each worker's strategy state alongside a Lightning or Hugging Face checkpoint.

    Rank R of N workers uses the subfolder `worker-R-of-N`.

    Args:
        model: The model, which must currently have the weights of the library's checkpoint.
    """

    def __init__(self, folder: Path, ctx: Context, strategy: Strategy, model: nn.Module) -> None:
        check_no_symlinks(folder)
        self._folder = folder
        self._ctx = ctx
        self._strategy = strategy
        self._model_digest = _weights_digest(model)

    def _saved_worker_folders(self) -> dict[tuple[int, int], Path]:
        """Return the folders of saved per-worker state, keyed by (rank, world size) and sorted by rank."""
        folders = {}
        for path in self._folder.glob("worker-*"):
            match = re.fullmatch(r"worker-(\d+)-of-(\d+)", path.name)
            if match:
                folders[int(match[1]), int(match[2])] = path
        return dict(sorted(folders.items()))

    def write(self, state: dict[str, Any] | None) -> None:
        """Replace this worker's saved state, or only delete it if `state` is None. Call on all workers."""
        ctx = self._ctx
        self._barrier()  # no worker is still looking at the old files
        for (rank, num_workers), old in self._saved_worker_folders().items():
            # Rank 0 also removes what a run with another number of workers has left.
            if rank == ctx.rank or (ctx.rank == 0 and num_workers != ctx.num_workers):
                with suppress(OSError):  # two ranks may delete the same folder
                    remove_written_files(old.parent, old.name)
        if state is not None:
            folder = self._folder / f"worker-{ctx.rank}-of-{ctx.num_workers}"
            write_state(folder, state)
            manifest = _StateManifest(str(self._strategy), self._model_digest, folder_checksums(folder, folder))
            write_files_atomically({folder / _MANIFEST_FILE: checksummed_json(STATE_FOLDER.stamp(asdict(manifest)))})
            with wrap_write_errors(folder):
                record_folder(folder, folder.name)
            logger.info("Saved the strategy state in %s", folder)
        self._barrier()  # the library may move or load the checkpoint next

    def read(self) -> dict[str, Any] | None:
        """Return this worker's state, or None if there is none. If one worker fails, all raise `StrategyError`."""
        state = None
        problem = ""
        remedy = "use another checkpoint, or move this folder away to restart the strategy from the saved weights"
        try:
            state = self._read_local_state()
        except FormatVersionError as error:
            problem, _, remedy = str(error).partition("\n  ")
        except ConfigurationError as error:
            problem = str(error).splitlines()[0]
        # The workers must fail together, or the others would wait for the failed one in their first collective.
        failed = self._count_workers_where(bool(problem)) > 0
        if not failed:
            num_without_state = self._count_workers_where(state is None)
            failed = 0 < num_without_state < self._ctx.num_workers
        if failed:
            raise StrategyError(
                f"cannot resume from the strategy state in {str(self._folder)!r}: "
                f"{problem or 'that of another worker is damaged or missing'}\n  {remedy}"
            )
        return state

    def _barrier(self) -> None:
        self._count_workers_where(True)

    def _count_workers_where(self, condition: bool) -> int:
        if self._ctx.num_workers == 1:
            return int(condition)
        count = torch.tensor([int(condition)], device=self._ctx.device)
        dist.all_reduce(count, group=self._ctx.workers)
        return int(count)

    def _read_local_state(self) -> dict[str, Any] | None:
        ctx = self._ctx
        saved = self._saved_worker_folders()
        if not saved:
            return None
        if list(saved) != [(rank, len(saved)) for rank in range(len(saved))]:
            raise StrategyError(
                f"it has the state of {len(saved)} of {min(saved)[1]} workers; copy those of all machines into it"
            )
        states = LazyWorkerStates(len(saved), lambda rank: self._read_and_verify_state(saved[rank, len(saved)]))
        if len(saved) == ctx.num_workers:
            return dict(states[ctx.rank])
        with report_invalid_state(self._folder):
            state = dict(self._strategy.reshard_state(states, ctx.rank, ctx.num_workers))
        if PROGRESS_KEY in states[0]:  # it is equal on all workers
            state[PROGRESS_KEY] = states[0][PROGRESS_KEY]
        return state

    def _read_and_verify_state(self, folder: Path) -> dict[str, Any]:
        path = folder / _MANIFEST_FILE
        manifest = cast(_StateManifest, read_checksummed_json(path, STATE_FOLDER, _StateManifest))
        if manifest.strategy != str(self._strategy):
            raise StrategyError(f"it was saved by {manifest.strategy}, and this run uses {self._strategy}")
        if manifest.model != self._model_digest:
            raise StrategyError("it belongs to another checkpoint, with different weights")
        for name, checksum in manifest.files.items():
            if file_checksum(folder / name) != checksum:
                raise StrategyError(f"{folder.name}/{name} is damaged")
        state = read_state(folder)
        logger.info("Loaded the strategy state from %s", folder)
        return state


def _weights_digest(model: nn.Module) -> str:
    """Return a digest of the first values of each trainable parameter, which is enough to tell checkpoints apart."""
    values = [parameter.detach().flatten()[:64].tolist() for parameter in trainable_parameters(model)]
    return hashlib.sha256(repr(values).encode()).hexdigest()
