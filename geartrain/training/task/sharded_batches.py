"""Sharding of data across workers, with the same global batches for any number of workers."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from geartrain.common.errors import TaskError
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat import hide_loader_worker_info
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.training.task.batch import Batch, Batches, shard_range
from geartrain.training.task.data_source import DataSource
from geartrain.training.task.loader_signals import init_loader_worker
from geartrain.training.task.pickling import CloudpickleMixin
from geartrain.training.task.rng import fork_rng


class ShardedBatches(Batches):
    """One worker's batches from a dataset.

        order of epoch e   = permutation drawn from (seed, e); the dataset's own order if it is iterable
        global batch k     = the k-th `batch` samples of its epoch's order; an epoch's last, partial batch is dropped
        worker r takes     = the r-th contiguous shard of global batch k

    `take(n)` serves strategies that choose their own batch sizes. It reads the worker's local stream, its own shard of
    each epoch, so the workers together see each sample once per epoch. The two modes keep separate positions, and
    mixing them on one worker repeats samples.

    Args:
        source: The dataset and its loading options.
        rank, num_workers: This worker's rank and the number of workers.
        batch: Global batch size, between `num_workers` and the number of samples.
        seed: Nonnegative seed for shuffling and for random transforms.
    """

    def __init__(self, source: DataSource, *, rank: int, num_workers: int, batch: int, seed: int) -> None:
        exceeds_dataset = source.size is not None and batch > source.size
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
        self._next_sample = 0
        self._use_loader_workers = False
        self._prefetched: Iterator[Any] | None = None

    def _make_reader(self) -> _BatchReader:
        if self.source.size is None:
            return _IterableDatasetReader(self.source, self._batch, self._seed)
        return _MapStyleDatasetReader(self.source, self._batch, self._seed)

    def set_local_batch_sizes(self, sizes: Sequence[int]) -> None:
        """Set the local batch size of each worker; see `Batches.set_local_batch_sizes`."""
        start = sum(sizes[: self._rank])
        self._shard = range(start, start + sizes[self._rank])
        self._prefetched = None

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
            data = self._load_next_shard()
            num_samples = len(self._shard)
            self._next_batch += 1
        elif num_samples < 1:
            raise TaskError(f"a local batch needs at least one sample, got {num_samples}")
        else:
            positions = range(self._next_sample, self._next_sample + num_samples)
            with self._reader.isolated_rng(self._rank, f"sample {positions.start}"):
                data = self._reader.read_local_samples(self._rank, self._num_workers, positions)
            self._next_sample = positions.stop
        return Batch(data, num_samples, num_samples / self._batch, self.source.split_batch)

    def _load_next_shard(self) -> Any:
        if not self._use_loader_workers:
            return self._reader[self._next_batch, self._shard]
        if self._prefetched is None:
            worker_init_fn = None
            if self.source.size is None:
                # An iterable dataset that sees the worker info would shard itself, and change the batches.
                worker_init_fn = hide_loader_worker_info
            loader = DataLoader(
                self._make_reader(),  # a new one, since a reader's open stream cannot be sent to a process
                batch_size=None,
                sampler=zip(itertools.count(self._next_batch), itertools.repeat(self._shard)),
                num_workers=self.source.loader_workers,
                collate_fn=_identity_collate,
                worker_init_fn=partial(init_loader_worker, worker_init_fn),
                generator=torch.Generator(),  # otherwise it draws from the generator that dropout uses
            )
            self._prefetched = iter(loader)
        return next(self._prefetched)

    def state_dict(self) -> dict[str, Any]:
        return {"next_batch": self._next_batch, "next_sample": self._next_sample, **self._sampling_config()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from a saved position. Raises `TaskError` if the batch size or sample order differs.

        The position in the global batches is independent of the number of workers. If that number has changed, the
        local stream resumes at the same fraction of an epoch.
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
        self._next_sample = state["next_sample"] * state.get("num_workers", 1) // self._num_workers

    def _sampling_config(self) -> dict[str, Any]:
        return {
            "rank": self._rank,
            "num_workers": self._num_workers,
            "batch": self._batch,
            "seed": self._seed,
            "shuffle": self.source.shuffle,
            "num_samples": self.source.size,
        }


def _identity_collate(data: Any) -> Any:
    return data


class _BatchReader(CloudpickleMixin, Dataset[Any]):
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
        with uncharged():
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


class _MapStyleDatasetReader(_BatchReader):
    """Reads a map-style dataset."""

    def __init__(self, source: DataSource, batch: int, seed: int) -> None:
        super().__init__(source, batch, seed)
        self._size = len(source.dataset)
        self._orders: dict[int, Tensor] = {}

    def read_global_batch_shard(self, index: int, shard: range) -> Any:
        epoch, position = divmod(index, self._size // self._batch)
        start = position * self._batch
        return self._source.load(self._epoch_order(epoch)[start + shard.start : start + shard.stop])

    def read_local_samples(self, rank: int, num_workers: int, positions: range) -> Any:
        shard = shard_range(self._size, num_workers, rank)
        chunks = []
        while positions:
            epoch, offset = divmod(positions.start, len(shard))
            chunk = shard[offset : offset + len(positions)]
            chunks.append(self._epoch_order(epoch)[chunk.start : chunk.stop])
            positions = positions[len(chunk) :]
        return self._source.load(torch.cat(chunks))

    def _epoch_order(self, epoch: int) -> Tensor:
        if epoch not in self._orders:
            if self._source.shuffle:
                order = np.random.default_rng([self._seed, epoch]).permutation(self._size)
            else:
                order = np.arange(self._size)
            # Keep two orders, because the global and the local stream may be in different epochs.
            if len(self._orders) == 2:
                oldest_epoch = next(iter(self._orders))
                del self._orders[oldest_epoch]
            self._orders[epoch] = torch.from_numpy(order)
        return self._orders[epoch]


class _IterableDatasetReader(_BatchReader):
    """Reads an iterable dataset. Every worker iterates over all samples, and seeks by reading from the start."""

    def __init__(self, source: DataSource, batch: int, seed: int) -> None:
        super().__init__(source, batch, seed)
        self._stream: Iterator[list[Any]] | None = None
        self._index = -1
        self._samples: list[Any] = []

    def read_global_batch_shard(self, index: int, shard: range) -> Any:
        return self._source.collate(self._seek_global_batch(index)[shard.start : shard.stop])

    def read_local_samples(self, rank: int, num_workers: int, positions: range) -> Any:
        samples = []
        for position in positions:
            # The length is unknown, so shards cannot be contiguous. The workers take samples in turn.
            index, offset = divmod(position * num_workers + rank, self._batch)
            samples.append(self._seek_global_batch(index)[offset])
        return self._source.collate(samples)

    def _seek_global_batch(self, index: int) -> list[Any]:
        if self._stream is None or index < self._index:
            self._stream = self._global_batches()
            self._index = -1
        while self._index < index:
            self._index += 1
            with self.isolated_rng(0, f"stream {self._index}"):  # all workers must see the same shuffle
                self._samples = next(self._stream)
        return self._samples

    def _global_batches(self) -> Iterator[list[Any]]:
        dataset = self._source.copy_dataset()  # it may have state, and simulated ranks share the original
        for epoch in itertools.count():
            if hasattr(dataset, "set_epoch"):
                dataset.set_epoch(epoch)
            stream = (sample for sample in dataset)  # calls __iter__ only once, even if that returns the dataset
            samples = list(itertools.islice(stream, self._batch))
            if len(samples) < self._batch:
                raise TaskError(
                    f"train_data yields {len(samples)} sample(s) in epoch {epoch}, fewer than the global batch of "
                    f"{self._batch}; give a smaller batch or more data"
                )
            while len(samples) == self._batch:
                yield samples
                samples = list(itertools.islice(stream, self._batch))
