"""The samples that the main node of a task owes under look-ahead; see `elastic/lost_shares.py`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

from geartrain.common.job_record import JobRecord, SharePiece
from geartrain.core.splits import share_ranges
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task
from geartrain.core.task.job_batches import JobBatches


class OneBatch(Batches):
    """Gives a worker a batch that is already loaded."""

    def __init__(self, batch: Batch) -> None:
        self._batch = batch

    def take(self, num_samples: int | None = None) -> Batch:
        return self._batch

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return


class LostSamples:
    """Keeps the lost pieces of earlier steps until a step that has included them is committed.

    Args:
        batch, seed: The global batch size, and the seed of the data order.
        makes_up: Whether this is the first worker of the main node. No other one ever has any.
    """

    def __init__(self, task: Task, batch: int, seed: int, *, makes_up: bool) -> None:
        self._makes_up = makes_up
        self._task = task
        self._batch = batch
        self._seed = seed
        self._pieces: list[SharePiece] = []
        self._num_taken = 0

    @cached_property
    def _loader(self) -> JobBatches:
        """One of its own, so that the training's loader keeps its position. It reads a stream from the start."""
        return JobBatches(self._task, 0, 1, self._batch, self._seed)

    @property
    def has_any(self) -> bool:
        """Whether the next attempt at a step must `take` some."""
        return bool(self._pieces)

    @property
    def has_untaken(self) -> bool:
        """Whether some are not part of the open step."""
        return len(self._pieces) > self._num_taken

    def add(self, record: JobRecord) -> None:
        """Add what the commit of `record` lacks."""
        if self._makes_up:
            self._pieces += record.lost

    def take(self, microbatch_sizes: Callable[[int], Sequence[int]]) -> list[Batch]:
        """Return the micro-batches of all pieces, for a new attempt at the open step."""
        batches = []
        for piece in self._pieces:
            for part in share_ranges(microbatch_sizes(len(piece.positions))):
                self._loader.select(piece.step, piece.positions[part.start : part.stop])
                batches.append(self._loader.take())
        self._num_taken = len(self._pieces)
        return batches

    def discard(self) -> None:
        """Call if the open step is repeated."""
        self._num_taken = 0

    def commit(self) -> None:
        """Call once the open step is complete."""
        del self._pieces[: self._num_taken]
        self._num_taken = 0
