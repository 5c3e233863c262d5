"""Sharding of data across workers, with the same global batches for any number of workers."""

from __future__ import annotations

import itertools
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import lru_cache, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from geartrain.common.compute_accounting import inspecting, untimed
from geartrain.common.errors import TaskError
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat import hide_loader_worker_info
from geartrain.core.splits import shard_range
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.fingerprint import CHANGED_DATA_NOTE, fingerprint, has_changed
from geartrain.core.task.loader_process import init_loader_worker
from geartrain.core.task.pickling import CloudpickleMixin
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.stream import StreamPosition, StreamShard, StreamSplit, choose_split

logger = logging.getLogger(__name__)

PREFETCH_FACTOR = 2
"""The batches that each loader process loads ahead, as in a default `DataLoader`."""


class ShardedBatches(Batches):
    """One worker's batches from a dataset.

        order of epoch e   = permutation drawn from (seed, e); the dataset's own order if it is iterable
        global batch k     = the k-th `batch` samples of its epoch's order; an epoch's last, partial batch is dropped
        worker r takes     = the r-th contiguous shard of global batch k

    A stream that is sharded by rank or by files fills each global batch from all its shards; see `StreamSplit`.

    `take(n)` serves strategies that choose their own batch sizes. It reads the worker's local stream, its own shard of
    each epoch, so the workers together see each sample once per epoch. The two modes keep separate positions, and
    mixing them on one worker repeats samples.

    Args:
        source: The dataset and its loading options.
        rank, num_workers: This worker's rank and the number of workers.
        batch: Global batch size, between `num_workers` and the number of samples.
        seed: Nonnegative seed for shuffling and for random transforms.

    Attributes:
        next_sample: The position in the local stream.
    """

    def __init__(self, source: DataSource, *, rank: int, num_workers: int, batch: int, seed: int) -> None:
        exceeds_dataset = source.size is not None and batch > source.size and not source.has_clients
        if batch < num_workers or exceeds_dataset:
            advice = f"give at least one sample per worker ({num_workers})"
            if source.size is not None:
                advice += f" and at most all samples ({source.size})"
            raise TaskError(f"a global batch of {batch} cannot be split: {advice}")
        self.source = source
        self._rank = rank
        self._num_workers = num_workers
        self._batch = batch
        self._seed = seed
        self._reader = self._make_reader()
        self._shard = shard_range(batch, num_workers, rank)
        self._next_batch = 0
        self.next_sample = 0
        self._use_loader_workers = False
        self._prefetched: Iterator[Any] | None = None
        self._requested = deque[tuple[int, range]]()  # what `_prefetched` returns next
        self._planned_shard: Callable[[int], range] | None = None
        self._order: Iterator[tuple[int, range]] | None = None
        self._first_read: dict[str, Any] | None = None
        self._notes: list[str] = []

    @property
    def notes(self) -> list[str]:
        """Warnings about the resume, for example that the data has changed."""
        return list(self._notes)

    @property
    def stream_epochs(self) -> list[int]:
        """The current epoch of each shard that this worker reads of a sharded stream."""
        return self._reader.epochs if isinstance(self._reader, _IterableDatasetReader) else []

    def _add_notes(self, notes: Sequence[str]) -> None:
        for note in notes:
            if note not in self._notes:
                self._notes.append(note)
                logger.warning("Data shard %d: %s", self._rank, note)

    def _make_reader(self) -> BatchReader:
        if self.source.size is None:
            return _IterableDatasetReader(self.source, self._batch, self._seed, self._num_workers)
        return _MapStyleDatasetReader(self.source, self._batch, self._seed)

    def set_local_batch_sizes(self, sizes: Sequence[int]) -> None:
        """Set the local batch size of each worker; see `Batches.set_local_batch_sizes`."""
        start = sum(sizes[: self._rank])
        self._shard = range(start, start + sizes[self._rank])
        self._prefetched = None

    def seek(self, index: int, shard: range, planned_shard: Callable[[int], range] | None = None) -> None:
        """Make `take()` continue with global batch `index`, and return the positions `shard` of each batch.

        Args:
            planned_shard: Returns the positions that will be asked for in a later batch, which loader processes then
                prefetch. They are restarted only if the plan was wrong.
        """
        if not self._requested or self._requested[0] != (index, shard):
            self._prefetched = None
        self._planned_shard = planned_shard
        self._next_batch = index
        self._shard = shard
        if not shard and isinstance(self._reader, _IterableDatasetReader):
            self._reader.pass_over(index)  # or a standby worker would have to catch up while the others wait

    def follow(self, order: Iterator[tuple[int, range]]) -> None:
        """Make `take()` return the batches that `order` names, each as a global batch's index and positions in it.

        Loader processes advance `order` ahead of `take()`.
        """
        self._order = order

    def set_job_position(self, index: int) -> None:
        """After `follow`, set the global batch at which a run with other workers would continue from `state_dict`."""
        self._next_batch = index

    @property
    def is_sharded_stream(self) -> bool:
        """Whether each worker reads a part of a stream that the others do not open."""
        return isinstance(self._reader, _IterableDatasetReader) and self._reader.split.num_shards > 1

    def split_stream_for(self, num_workers: int) -> None:
        """Give the global batches that `num_workers` workers get from a stream. Call before any batch."""
        if self.source.size is None:
            self._reader = _IterableDatasetReader(self.source, self._batch, self._seed, num_workers)

    @contextmanager
    def prefetching(self) -> Iterator[None]:
        """Within this context, load the same batches ahead in `DataLoader` worker processes, if configured."""
        self._use_loader_workers = self.source.loader_workers > 0
        try:
            yield
        finally:
            self._use_loader_workers = False
            self._prefetched = None  # releasing the iterator stops the processes

    def take(self, num_samples: int | None = None) -> Batch:
        """Return this worker's shard of the next global batch, or `num_samples` from its local stream.

        In both cases the batch's weight is its size divided by the global batch size.
        """
        if num_samples is None:
            if self._order is not None:
                self._next_batch, self._shard = next(self._order)
            data = self._load_next_shard()
            read = {"batch": self._next_batch, "start": self._shard.start, "stop": self._shard.stop}
            num_samples = len(self._shard)
            self._next_batch += 1
        elif num_samples < 1:
            raise TaskError(f"a local batch needs at least one sample, got {num_samples}")
        else:
            positions = range(self.next_sample, self.next_sample + num_samples)
            data = self._load_local_samples(self._rank, self._num_workers, positions)
            read = {"rank": self._rank, "workers": self._num_workers, "start": positions.start, "stop": positions.stop}
            self.next_sample = positions.stop
        if isinstance(self._reader, _IterableDatasetReader):
            self._add_notes(self._reader.notes)
        elif self._first_read is None:
            # Extra reads for the fingerprint would advance a generator that the dataset owns, and change the run.
            with untimed():
                self._first_read = {**read, "checksums": fingerprint([data])}
        return Batch(data, num_samples, num_samples / self._batch, self.source.split_batch)

    def skip(self) -> None:
        """Pass over the next global batch."""
        self._next_batch += 1
        self._prefetched = None

    def _load_local_samples(self, rank: int, num_workers: int, positions: range) -> Any:
        with self._reader.isolated_rng(rank, f"sample {positions.start}"):
            return self._reader.read_local_samples(rank, num_workers, positions)

    def _check_same_data(self, read: dict[str, Any]) -> None:
        """Repeat a read of a map-style dataset, with the random numbers that it had, and note if the result differs."""
        positions = range(read["start"], read["stop"])

        def reread() -> list[int]:
            if "batch" in read:
                data = self._reader[read["batch"], positions]
            else:
                data = self._load_local_samples(read["rank"], read["workers"], positions)
            with untimed():
                return fingerprint([data])

        if has_changed(read["checksums"], reread(), reread):
            self._add_notes([CHANGED_DATA_NOTE])
        else:
            self._first_read = read

    def _upcoming_shards(self) -> Iterator[tuple[int, range]]:
        """Return the keys of `BatchReader` for the batch that is being taken, and for all later ones."""
        if self._order is None:
            return self._planned_shards()
        self._order, later = itertools.tee(self._order)
        return itertools.chain([(self._next_batch, self._shard)], later)

    def _planned_shards(self) -> Iterator[tuple[int, range]]:
        for index in itertools.count(self._next_batch):
            shard = self._shard
            if index > self._next_batch and self._planned_shard is not None:
                shard = self._planned_shard(index) or shard
            self._requested.append((index, shard))
            yield index, shard

    def _load_next_shard(self) -> Any:
        if not self._use_loader_workers:
            return self._reader[self._next_batch, self._shard]
        if self._prefetched is None:
            self._requested.clear()
            worker_init_fn = None
            reader = self._make_reader()  # a new one, since a reader's open stream cannot be sent to a process
            if isinstance(self._reader, _IterableDatasetReader):
                reader = self._reader.copy_for_loader()
                # An iterable dataset that sees the worker info would shard itself, and change the batches.
                worker_init_fn = hide_loader_worker_info
            loader = DataLoader(
                reader,
                batch_size=None,
                sampler=self._upcoming_shards(),
                num_workers=self.source.loader_workers,
                prefetch_factor=PREFETCH_FACTOR,
                # Since Python 3.14 the default pickles the dataset, which fails for a lambda or a notebook's class.
                multiprocessing_context="fork" if sys.platform == "linux" else None,
                collate_fn=_identity_collate,
                worker_init_fn=partial(init_loader_worker, worker_init_fn),
                generator=torch.Generator(),  # otherwise it draws from the generator that dropout uses
            )
            self._prefetched = iter(loader)
        if self._order is None:
            self._requested.popleft()
        loaded = next(self._prefetched)
        if not isinstance(self._reader, _IterableDatasetReader):
            return loaded
        self._reader.move_to(loaded.positions)
        self._add_notes(loaded.notes)
        return loaded.data

    def state_dict(self) -> dict[str, Any]:
        state = {"next_batch": self._next_batch, "next_sample": self.next_sample, **self._sampling_config()}
        if isinstance(self._reader, _IterableDatasetReader):
            state["stream"] = self._reader.state_dict(self._next_batch)
        else:
            state["first_read"] = self._first_read
        return state

    def load_state_dict(self, state: dict[str, Any], all_states: Iterable[dict[str, Any]] = ()) -> None:
        """Resume from a saved position. Raises `TaskError` if the batch size or sample order differs.

        The position in the global batches is independent of the number of workers. If that number has changed, the
        local stream resumes at the same fraction of an epoch.

        Args:
            all_states: The states of all workers, if this one may have to continue another one's shard of a stream.
        """
        expected = self._sampling_config()
        del expected["rank"], expected["num_workers"]
        mismatches = []
        for key, value in expected.items():
            if state.get(key) != value:
                mismatches.append(f"{key} {state.get(key)!r}, here {value!r}")
        if mismatches:
            raise TaskError(f"the saved data position is from another run: {'; '.join(mismatches)}")
        self._next_batch = state["next_batch"]
        self._prefetched = None
        self.next_sample = state["next_sample"] * state.get("num_workers", 1) // self._num_workers
        if isinstance(self._reader, _IterableDatasetReader) and "stream" in state:
            streams = [state["stream"]]
            if state["stream"]["split"]["num_shards"] > 1:
                streams += [other["stream"] for other in all_states]
            saved = StreamSplit(**state["stream"]["split"])
            if (saved.by_process or self.source.is_shard) and saved != self._reader.split:
                # The processes have divided the data anew, so the saved positions are in streams that nobody has.
                self._add_notes([CHANGED_DATA_NOTE])
            else:
                self._reader.load_state_dicts(streams)
        elif state.get("first_read"):
            self._check_same_data(state["first_read"])

    def _sampling_config(self) -> dict[str, Any]:
        return {
            "rank": self._rank,
            "num_workers": self._num_workers,
            "batch": self._batch,
            "seed": self._seed,
            "shuffle": self.source.shuffle,
            "partition": self.source.partition_name,
            "num_samples": self.source.size,
        }


def _identity_collate(data: Any) -> Any:
    return data


class BatchReader(CloudpickleMixin, Dataset[Any]):
    """Maps `(index of a global batch, shard)` to collated samples.

    The result depends only on the key and the seed, so resuming and prefetching do not change it.
    """

    def __init__(self, source: DataSource, batch: int, seed: int) -> None:
        self._source = source
        self._batch = batch
        self._seed = seed

    def __getitem__(self, key: tuple[int, range]) -> Any:
        index, shard = key
        split_batch = self._source.split_batch
        if split_batch is None or len(shard) == self._batch:
            with self.isolated_rng(shard.start, f"batch {index}"):
                return self.read_global_batch_shard(index, shard)
        # Every worker collates the whole global batch, with the same random numbers, and keeps its own part.
        with self.isolated_rng(0, f"batch {index}"):
            global_batch = self.read_global_batch_shard(index, range(self._batch))
            return split_batch(global_batch, shard.start, shard.stop)

    @contextmanager
    def isolated_rng(self, stream: int, position: str) -> Iterator[None]:
        """Run the user's data loading code with separately seeded RNGs, and exclude it from simulated compute time."""
        runs_user_code = not self._source.is_plain_tensors or self._source.split_batch
        with untimed() if runs_user_code else inspecting():  # the simulator need not intercept plain indexing
            if runs_user_code:
                with fork_rng(derive_seed(self._seed, stream, position)):
                    yield
            else:
                yield

    def read_global_batch_shard(self, index: int, shard: range) -> Any:
        """Load and collate the samples at positions `shard` within the `index`-th global batch."""
        raise NotImplementedError

    def read_local_samples(self, rank: int, num_workers: int, positions: range) -> Any:
        """Load and collate the samples at `positions`, counted across epochs, in one worker's shard of the dataset."""
        raise NotImplementedError


class _MapStyleDatasetReader(BatchReader):
    """Reads a map-style dataset."""

    def __init__(self, source: DataSource, batch: int, seed: int) -> None:
        super().__init__(source, batch, seed)
        self._size = len(source.dataset)
        self._orders: dict[int, Tensor] = {}

    def read_global_batch_shard(self, index: int, shard: range) -> Any:
        epoch, position = divmod(index, self._size // self._batch)
        start = position * self._batch
        self._source.set_epoch(epoch, self._seed)
        return self._source.load(self._epoch_order(epoch)[start + shard.start : start + shard.stop])

    def read_local_samples(self, rank: int, num_workers: int, positions: range) -> Any:
        return self._source.load(self._local_indices(rank, num_workers, positions))

    def _local_indices(self, rank: int, num_workers: int, positions: range) -> Tensor:
        shard = shard_range(self._size, num_workers, rank)
        self._source.set_epoch(positions.start // len(shard), self._seed)
        chunks = []
        while positions:
            epoch, offset = divmod(positions.start, len(shard))
            chunk = shard[offset : offset + len(positions)]
            chunks.append(self._epoch_order(epoch)[chunk.start : chunk.stop])
            positions = positions[len(chunk) :]
        return torch.cat(chunks)

    def _epoch_order(self, epoch: int) -> Tensor:
        if epoch not in self._orders:
            # Keep two orders, because the global and the local stream may be in different epochs.
            if len(self._orders) == 2:
                oldest_epoch = next(iter(self._orders))
                del self._orders[oldest_epoch]
            self._orders[epoch] = torch.from_numpy(self._draw_order(epoch))
        return self._orders[epoch]

    def _draw_order(self, epoch: int) -> np.ndarray:
        if self._source.shuffle:
            return np.random.default_rng([self._seed, epoch]).permutation(self._size)
        return np.arange(self._size)


@dataclass(frozen=True)
class _Prefetched:
    """A batch from a loader process, with the positions and notes of the stream shards that it was read from."""

    data: Any
    positions: dict[int, StreamPosition]
    notes: list[str]


class _IterableDatasetReader(BatchReader):
    """Reads an iterable dataset. A global batch is the concatenation of the next samples of each of its shards.

    A worker opens only the shards that overlap its part of the batch: usually its own, or the whole stream.
    """

    def __init__(self, source: DataSource, batch: int, seed: int, num_workers: int) -> None:
        super().__init__(source, batch, seed)
        self._num_workers = num_workers
        self._split: StreamSplit | None = None
        self._shards: dict[int, StreamShard] = {}
        self._saved_positions: dict[int, StreamPosition] = {}
        self._in_loader_process = False
        self._reads_local_samples = False

    @property
    def split(self) -> StreamSplit:
        if self._split is None:  # not in the constructor, because a resumed run keeps the saved split
            self._split = choose_split(self._source, self._num_workers)
        return self._split

    @property
    def notes(self) -> list[str]:
        notes = []
        for shard in self._shards.values():
            notes += shard.notes
        return notes

    def __getitem__(self, key: tuple[int, range]) -> Any:
        data = super().__getitem__(key)
        if self._in_loader_process:
            return _Prefetched(data, self._positions(), self.notes)
        return data

    @property
    def epochs(self) -> list[int]:
        if self._split is None or self._split.num_shards == 1:
            return []
        if self._shards:
            return [shard.epoch for shard in self._shards.values()]
        return [position.epoch for position in self._saved_positions.values()]

    def copy_for_loader(self) -> _IterableDatasetReader:
        reader = _IterableDatasetReader(self._source, self._batch, self._seed, self._num_workers)
        reader._split = self.split
        reader._saved_positions = self._positions()
        reader._in_loader_process = True
        return reader

    def move_to(self, positions: dict[int, StreamPosition]) -> None:
        """Close the shards. They are opened at these positions when they are next read."""
        self._saved_positions = positions
        self._shards = {}

    def state_dict(self, next_batch: int) -> dict[str, Any]:
        if not self._reads_local_samples:
            for shard in self._shards.values():
                shard.read_ahead(next_batch)
        positions = {index: position.state_dict() for index, position in self._positions().items()}
        return {"split": asdict(self.split), "positions": positions}

    def load_state_dicts(self, states: Sequence[dict[str, Any]]) -> None:
        """Load the states of one or more workers. A shard without a saved position is read from its start."""
        self._split = StreamSplit(**states[0]["split"])
        positions: dict[int, StreamPosition] = {}
        for state in states:
            for index, fields in state["positions"].items():
                if index not in positions or positions[index].index < fields["index"]:
                    positions[index] = StreamPosition(**fields)
        self.move_to(positions)

    def _positions(self) -> dict[int, StreamPosition]:
        positions = {}
        for index, shard in self._shards.items():
            if shard.position is not None:
                positions[index] = shard.position
        return positions or self._saved_positions

    def _open_shard(self, index: int) -> StreamShard:
        if index not in self._shards:
            self._shards[index] = StreamShard(self._source, self.split, index, self._batch, self._seed)
            self._shards[index].position = self._saved_positions.get(index)
        return self._shards[index]

    def read_global_batch_shard(self, index: int, shard: range) -> Any:
        # A loader process cannot be asked for its position later, so it sends one with every batch.
        return self._source.collate(self._read_samples(index, shard, record=self._in_loader_process))

    def pass_over(self, index: int) -> None:
        """Read up to global batch `index`, without collating it."""
        self._read_samples(index, range(self._batch), record=False)

    def _read_samples(self, index: int, positions: range, *, record: bool) -> list[Any]:
        samples = []
        for shard_index, filled in enumerate(self._shard_ranges):
            if filled.start < positions.stop and positions.start < filled.stop:
                shard_samples = self._open_shard(shard_index).read(index, record=record)
                samples += shard_samples[max(positions.start - filled.start, 0) : positions.stop - filled.start]
        return samples

    @property
    def _shard_ranges(self) -> list[range]:
        return _split_range(self._batch, self.split.num_shards)

    def read_local_samples(self, rank: int, num_workers: int, positions: range) -> Any:
        self._reads_local_samples = True  # these may stop within a batch, so the position before it is recorded
        samples = []
        for position in positions:
            if self.split.num_shards == num_workers:
                own_range = self._shard_ranges[rank]
                index, offset = divmod(position, len(own_range))
                offset += own_range.start
            else:
                # The length is unknown, so shards cannot be contiguous. The workers take samples in turn.
                index, offset = divmod(position * num_workers + rank, self._batch)
            samples += self._read_samples(index, range(offset, offset + 1), record=True)
        return self._source.collate(samples)


@lru_cache(maxsize=8)
def _split_range(total: int, num_shards: int) -> list[range]:
    return [shard_range(total, num_shards, index) for index in range(num_shards)]
