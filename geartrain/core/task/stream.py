"""Reading an iterable dataset: how it is split among workers, and how a position in it is saved and restored."""

from __future__ import annotations

import copy
import itertools
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from torch import Tensor

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import TaskError
from geartrain.common.progress import note_progress
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat import RankView, stream_skips_or_takes, stream_world_size
from geartrain.common.typed_json import dump_tagged_json
from geartrain.core.splits import shard_range
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.fingerprint import CHANGED_DATA_NOTE, fingerprint, has_changed
from geartrain.core.task.rng import fork_rng, get_global_rng_state, seed_rng, set_global_rng_state

INEXACT_STATE_NOTE = (
    "load_state_dict of train_data does not restore its exact position, as with a shuffle buffer that is not saved, "
    "so the stream was read again from its start"
)

UNEXPECTED_SAMPLES_NOTE = (
    "train_data continues from its state_dict, but with other samples than the checkpoint expects: either it has a "
    "shuffle buffer that is not saved, whose samples are skipped in this epoch, or the data has changed"
)

MAX_REREAD_SAMPLES = 50_000
"""A shard whose state is inexact is read again only up to this position, which takes minutes at most; chosen."""

_NUM_PROBE_SAMPLES = 16
_MIN_FILES_FOR_UNEVEN_SPLIT = 8  # per worker, so that one more file makes a shard at most an eighth longer


@dataclass(frozen=True)
class StreamSplit:
    """How a stream is divided into shards. Each of them fills a fixed range of every global batch.

    Attributes:
        num_shards: 1 if every worker reads the whole stream.
        by_files: Whether geartrain assigns the files of a Hugging Face stream. Otherwise the stream shards itself.
        by_process: Whether each process has built its own shard, which no other can read.
    """

    num_shards: int = 1
    by_files: bool = False
    by_process: bool = False


def choose_split(source: DataSource, num_workers: int) -> StreamSplit:
    """Return one shard per data-parallel worker if the stream shards itself or can be sharded, or else one in all."""
    if source.is_shard:
        return StreamSplit(num_workers, by_process=True)
    is_hugging_face = _is_hugging_face_stream(source.dataset)
    if is_hugging_face and not source.factory_reads_rank:
        num_parts = stream_world_size(source.dataset)
        if num_parts > 1:
            raise TaskError(
                f"train_data is only one of {num_parts} parts of a stream; pass it without "
                "split_dataset_by_node, or pass a function that creates and splits it"
            )
    if num_workers == 1:
        return StreamSplit()
    if _depends_on_rank(source, RankView(0, num_workers)):
        return StreamSplit(num_workers)
    if is_hugging_face and not source.factory_reads_rank and _can_split_by_files(source.dataset, num_workers):
        return StreamSplit(num_workers, by_files=True)
    return StreamSplit()


def check_shards_can_be_shared(source: DataSource, num_shards: int, num_workers: int) -> None:
    """Raise `TaskError` if the stream has data for each of `num_workers` ranks, however few `num_shards` there are."""
    view = RankView(0, num_workers)
    if _depends_on_rank(source, view) and not view.world_size_was_read:
        raise TaskError(
            f"train_data picks its samples by rank and ignores the world size, but the {num_workers} workers form "
            f"only {num_shards} data-parallel replica(s), so the data of the other ranks would be lost.\n"
            "  shard it by both, as in files[rank::world_size], or use a data-parallel strategy"
        )


def _is_hugging_face_stream(dataset: Any) -> bool:
    datasets = sys.modules.get("datasets")
    return isinstance(dataset, getattr(datasets, "IterableDataset", ()))


def _can_split_by_files(dataset: Any, num_workers: int) -> bool:
    # Once split, `skip` and `take` select other samples, which could move evaluation data into training.
    if stream_skips_or_takes(dataset):
        return False
    return bool(
        dataset.num_shards % num_workers == 0 or dataset.num_shards >= _MIN_FILES_FOR_UNEVEN_SPLIT * num_workers
    )


def _select_files(dataset: Any, shard: int, num_shards: int) -> Any:
    if not _is_hugging_face_stream(dataset):
        raise TaskError("the checkpoint is from a Hugging Face stream; resume with the same train_data")
    if dataset.num_shards % num_shards != 0:  # `split_dataset_by_node` would read all files, and skip samples
        return dataset.shard(num_shards, shard, contiguous=False)
    from datasets.distributed import split_dataset_by_node  # an optional dependency

    return split_dataset_by_node(dataset, shard, num_shards)


def uneven_epochs_notes(epochs: Sequence[int]) -> list[str]:
    """Return a warning if the shards of a stream, which ended in these epochs, were not read equally often."""
    if len(set(epochs)) <= 1:
        return []
    return [
        f"the shards of train_data ended in different epochs, {min(epochs) + 1} to {max(epochs) + 1}: "
        "a shard starts over when it runs out, so the samples of shorter ones are trained on more often"
    ]


def _depends_on_rank(source: DataSource, view: RankView) -> bool:
    """Return whether the stream's samples depend on the rank. It may read the rank only for logging."""
    first = _sample_fingerprints(source, view)
    sample = next(first, None)
    if not view.was_read:
        return False
    second = _sample_fingerprints(source, RankView(1, view.world_size))
    for _ in range(_NUM_PROBE_SAMPLES):
        if sample != next(second, None):
            return True
        sample = next(first, None)
    return False


def _sample_fingerprints(source: DataSource, view: RankView) -> Iterator[list[int]]:
    stream = None
    for index in itertools.count():
        with untimed(), fork_rng(index), view.applied():
            if stream is None:
                stream = _Epoch(source.copy_dataset(), 0)
            samples = list(itertools.islice(stream, 1))
            checksums = fingerprint(samples)
        if not samples:
            return
        yield checksums


class _Epoch:
    """One pass over a dataset. As for torchdata's `StatefulDataLoader`, the dataset or its iterator may have the state.

    Args:
        state: A result of `state_dict` to continue from.
    """

    def __init__(self, dataset: Any, epoch: int, state: dict[str, Any] | None = None) -> None:
        if hasattr(dataset, "set_epoch"):
            dataset.set_epoch(epoch)
        self._dataset = dataset
        self._iterator: Any = None
        self._saved = copy.deepcopy(state or {})
        if "dataset" in self._saved and _is_stateful(dataset):
            dataset.load_state_dict(self._saved["dataset"])

    def __iter__(self) -> _Epoch:
        return self

    def __next__(self) -> Any:
        if self._iterator is None:  # only now, because `__iter__` may draw random numbers
            self._iterator = iter(self._dataset)
            if "iterator" in self._saved and _is_stateful(self._iterator):
                self._iterator.load_state_dict(self._saved["iterator"])
        return next(self._iterator)

    def state_dict(self) -> dict[str, Any] | None:
        """Return the position, or None if it can be reached only by reading."""
        state = {}
        if _is_stateful(self._dataset):
            state["dataset"] = self._dataset.state_dict()
        if self._iterator is not self._dataset and _is_stateful(self._iterator):
            state["iterator"] = self._iterator.state_dict()
        return copy.deepcopy(state) or None


@dataclass(frozen=True)
class StreamPosition:
    """The place in a shard just before its samples for global batch `index`.

    Attributes:
        dataset_state: See `_Epoch.state_dict`. None if the position can be reached only by reading.
        rng_state: The global generators as the shard left them, if there are several shards.
        checksums: The fingerprint of the samples that follow, or None if the stream has ended.
    """

    index: int
    epoch: int
    dataset_state: Any
    rng_state: dict[str, Any] | None
    checksums: list[int] | None = None

    def state_dict(self) -> dict[str, Any]:
        """Return the fields, without a dataset state that a checkpoint cannot hold."""
        try:
            dump_tagged_json(self.dataset_state, _accept_array)
        except TypeError:
            return {**vars(self), "dataset_state": None}
        return dict(vars(self))


def _accept_array(value: Any) -> dict[str, Any]:
    if isinstance(value, Tensor) or (isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf"):
        return {}
    raise TypeError(type(value))


class StreamShard:
    """Reads the samples that one shard of a stream contributes to each global batch.

    An unsharded stream drops the last, partial batch of an epoch. One of several shards continues into its next epoch
    instead, on its own. So shards of unequal length lose no samples, and no worker waits for another.

    Attributes:
        batch_range: The positions within a global batch that this shard fills.
        epoch: The epoch of the last sample that was read, from 0.
        position: The latest position that was recorded, or loaded from a checkpoint.
        notes: What the user should know about the resume.
    """

    def __init__(self, source: DataSource, split: StreamSplit, shard: int, batch: int, seed: int) -> None:
        self.batch_range = shard_range(batch, split.num_shards, shard)
        self.position: StreamPosition | None = None
        self.notes: list[str] = []
        self._source = source
        self._split = split
        self._shard = shard
        self._seed = seed
        self._view = RankView(0, 1) if split.by_files else RankView(shard, split.num_shards)
        self._dataset: Any = None
        self._stream: _Epoch | None = None
        self._rng_state: dict[str, Any] | None = None
        self.epoch = 0
        self._index = -1
        self._samples: list[Any] = []
        self._error: Exception | None = None

    def read(self, index: int, *, record: bool = False) -> list[Any]:
        """Return the samples for global batch `index`. With `record`, also update `position` if they are new."""
        if self._error is not None:
            raise self._error
        if self._dataset is None or index < self._index:
            if self.position is not None and self.position.index <= index:
                self._restore(self.position)
            else:
                self._open()
        while self._index < index:
            note_progress()
            if record and self._index + 1 == index:
                self._advance_and_record()
            else:
                self._advance()
        return self._samples

    def read_ahead(self, index: int) -> None:
        """Record the position before global batch `index`. An error is raised only if that batch is read later."""
        try:
            self.read(index, record=True)
        except Exception as error:  # a stream that ends with the last step must not fail its checkpoint
            self._error = error

    def _advance_and_record(self) -> None:
        state = None
        if self._stream is not None:
            with untimed(), self._view.applied():
                state = self._stream.state_dict()
        self.position = StreamPosition(self._index + 1, self.epoch, state, self._rng_state)
        self._advance()
        self.position = replace(self.position, checksums=self._checksums())

    def _checksums(self) -> list[int]:
        with untimed():
            return fingerprint(self._samples)

    def _restore(self, position: StreamPosition) -> None:
        """Move to `position`, and verify by the samples that follow it that it is the same place in the same data."""
        saved = position.checksums
        if position.dataset_state is not None:
            self._open()
            current = self._jump(position)
            if saved is None or current == saved:
                return
            self._open()
            if self._jump(position) != current:  # the samples are random, so reading from the start cannot help
                self._note_if_changed(position, current)
                return
            is_stateful = self._stream is not None and self._stream.state_dict() is not None
            if is_stateful and position.index * len(self.batch_range) > MAX_REREAD_SAMPLES:
                self.notes.append(UNEXPECTED_SAMPLES_NOTE)
                return
        self._open()
        while self._index < position.index:
            note_progress()  # reading up to the position of a checkpoint may take hours
            self._advance()
        current = self._checksums()
        if current != saved:
            self._note_if_changed(position, current)
        elif position.dataset_state is not None:
            self.notes.append(INEXACT_STATE_NOTE)

    def _note_if_changed(self, position: StreamPosition, current: list[int]) -> None:
        # All reads use one copy. New copies would repeat the numbers of a generator that the dataset owns.
        probe = copy.copy(self)
        probe._open()
        if position.dataset_state is None:
            position = StreamPosition(0, 0, None, None, position.checksums)
        if position.checksums is not None and has_changed(position.checksums, current, lambda: probe._jump(position)):
            self.notes.append(CHANGED_DATA_NOTE)

    def _open(self) -> None:
        with untimed(), self._view.applied():
            self._dataset = self._source.copy_dataset()  # it may have state, and simulated ranks share the original
            if self._split.by_files:
                self._dataset = _select_files(self._dataset, self._shard, self._split.num_shards)
        self._stream = None
        self._rng_state = None
        self.epoch = 0
        self._index = -1

    def _jump(self, position: StreamPosition) -> list[int]:
        """Load the dataset's state, read the samples that follow, and return their fingerprint."""
        self._stream = None
        self._rng_state = position.rng_state
        self.epoch = position.epoch
        self._index = position.index - 1
        if position.dataset_state is not None:
            with untimed(), fork_rng(0), self._view.applied():
                self._stream = _Epoch(self._dataset, position.epoch, position.dataset_state)
        self._advance()
        return self._checksums()

    def _advance(self) -> None:
        self._index += 1
        with untimed(), self._shard_rng(), self._view.applied():
            if self._split.num_shards == 1:
                self._samples = self._read_within_epoch(len(self.batch_range))
            else:
                self._samples = self._read_across_epochs(len(self.batch_range))

    @contextmanager
    def _shard_rng(self) -> Iterator[None]:
        if self._split.num_shards == 1:
            with fork_rng(derive_seed(self._seed, 0, f"stream {self._index}")):  # all workers see the same shuffle
                yield
            return
        # The generators run on from batch to batch, as in a process of its own: the stream may seed them by rank.
        with fork_rng():
            if self._rng_state is not None:
                set_global_rng_state(self._rng_state)
            yield
            self._rng_state = get_global_rng_state()

    def _next_epoch(self) -> Iterator[Any]:
        if self._stream is not None:
            self.epoch += 1
        if self._split.num_shards > 1:
            # A stream may shuffle before it shards itself, so all its shards need the same random numbers.
            rng_stream = self._shard if self._split.by_files else 0
            seed_rng(derive_seed(self._seed, rng_stream, f"epoch {self.epoch}"))
        self._stream = _Epoch(self._dataset, self.epoch)
        return self._stream

    def _read_within_epoch(self, count: int) -> list[Any]:
        samples = list(itertools.islice(self._stream or (), count))
        if len(samples) < count:
            samples = list(itertools.islice(self._next_epoch(), count))
        if len(samples) < count:
            raise TaskError(
                f"train_data yields {len(samples)} sample(s) in epoch {self.epoch}, fewer than the global batch of "
                f"{count}; give a smaller batch or more data"
            )
        return samples

    def _read_across_epochs(self, count: int) -> list[Any]:
        samples = list(itertools.islice(self._stream or (), count))
        while len(samples) < count:
            more = list(itertools.islice(self._next_epoch(), count - len(samples)))
            if not more:
                raise TaskError(
                    f"shard {self._shard} of {self._split.num_shards} of train_data yields no samples in epoch "
                    f"{self.epoch}; give every shard some data, or use fewer workers"
                )
            samples += more
        return samples


def _is_stateful(dataset: Any) -> bool:
    return hasattr(dataset, "state_dict") and hasattr(dataset, "load_state_dict")
