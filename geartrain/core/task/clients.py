"""`Clients`, the owners of a task's data. A client's data is never given to another."""

from __future__ import annotations

import math
import reprlib
from collections.abc import Iterable, Iterator, Sized
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset

from geartrain.common.errors import GeartrainError, TaskError
from geartrain.common.seeding import derive_seed
from geartrain.common.usercode.stack_frames import as_user_error
from geartrain.core.splits import shard_range
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.partition import (
    IID,
    check_indices,
    has_stored_labels,
    partition_like,
    partition_samples,
)
from geartrain.core.task.rng import fork_rng


@dataclass(frozen=True)
class ClientData:
    """The samples of one client: those of `source` at `indices`."""

    source: DataSource
    indices: np.ndarray

    def load(self, positions: np.ndarray) -> Any:
        """Return the collated samples at `positions`, which count within this client's data."""
        return self.source.load(torch.from_numpy(self.indices[positions].astype(np.int64)))


class Clients:
    """The partition of a `DataSource`. Get it from `clients_of`, so that simulated workers share it.

    Attributes:
        count: The number of clients.

    Raises:
        TaskError: If the partition is invalid. The message names the client.
    """

    def __init__(self, source: DataSource, count: int, seed: int) -> None:
        self._source = source
        self.count = count
        self._seed = seed
        self._sizes: dict[int, int] = {}
        self._recent: dict[int, ClientData] = {}  # what the partition's function has returned, the oldest first
        self._capacity = 1
        self.total_size = lru_cache(maxsize=2)(self._total_size)

    @cached_property
    def _parts(self) -> list[np.ndarray]:
        source = self._source
        if source.size is None:
            raise TaskError(f"a partition cannot split a stream; pass a map-style {source.task_argument_name}")
        assert not callable(source.partition), "a function makes no indices"
        if not isinstance(source.partition, str):
            return check_indices(source.partition, source.size, source.task_argument_name)
        if source.size < self.count:
            raise TaskError(
                f"client {source.size} would get no data, since the partition has {source.size} samples for "
                f"{self.count} clients; give fewer clients or workers"
            )
        sizes = [len(shard_range(source.size, self.count, client)) for client in range(self.count)]
        if source.partition == IID:
            return np.split(np.random.default_rng(self._seed).permutation(source.size), np.cumsum(sizes)[:-1])
        return partition_samples(source.labels, source.partition, sizes, self._seed)

    def check(self) -> None:
        """Make the partition, unless it is a function."""
        if not callable(self._source.partition):
            assert self._parts, "there is at least one client"

    def data(self, client: int) -> ClientData:
        """Return the data of `client`. A partition's function is called only now."""
        if not callable(self._source.partition):
            return ClientData(self._source, self._parts[client])
        data = self._recent.pop(client, None) or _call_partition(self._source, client)
        if data is None:
            raise TaskError(f"the partition gives client {client} no samples; leave that client out")
        self._recent[client] = data
        while len(self._recent) > self._capacity:
            del self._recent[next(iter(self._recent))]
        return data

    def size(self, client: int) -> int:
        """Return the number of samples of `client`."""
        if client not in self._sizes:
            self._sizes[client] = len(self.data(client).indices)
        return self._sizes[client]

    def _total_size(self, cohort: tuple[int, ...]) -> int:
        return sum(self.size(client) for client in cohort)

    def keep_loaded(self, num_clients: int) -> None:
        """Keep the datasets of this many clients, so that the workers of a process load each only once."""
        self._capacity = max(self._capacity, num_clients)

    def held_out(
        self, clients: Iterable[int], eval_data: DataSource | None, given: DataSource | None
    ) -> Iterator[tuple[int, ClientData]]:
        """Yield each of `clients` that has held-out data, with that data.

        Args:
            given: The source whose partition is the task's `eval_partition`. Without it, `eval_data` is divided so
                that each client has its own mix of classes, if both datasets have classes.
        """
        if given is not None and callable(given.partition):
            for client in clients:
                data = _call_partition(given, client)
                if data is not None:
                    yield client, data
            return
        if eval_data is None or eval_data.size is None:
            return
        if given is not None:
            assert not isinstance(given.partition, str) and not callable(given.partition), "the task has checked that"
            parts = check_indices(given.partition, eval_data.size, "eval_data", allow_empty=True)
        else:
            parts = self._divide_by_class(eval_data)
        for client in clients:
            if client < len(parts) and len(parts[client]):
                yield client, ClientData(eval_data, parts[client])

    def _divide_by_class(self, eval_data: DataSource) -> list[np.ndarray]:
        source = self._source
        if callable(source.partition):
            return []
        has_read_labels = isinstance(source.partition, str) and source.partition != IID
        if not has_read_labels and not has_stored_labels(source.dataset):  # reading all samples may take hours
            return []
        try:
            return partition_like(self._parts, source.labels, eval_data.labels)
        except TaskError:  # there are no classes
            return []


def _call_partition(source: DataSource, client: int) -> ClientData | None:
    """Return the data that the function `source.partition` gives `client`, or None if that is empty."""
    assert callable(source.partition)
    name = f"the {source.task_argument_name} of client {client}"
    try:
        with fork_rng(derive_seed(0, client, source.task_argument_name)):  # random data must be the same in each call
            dataset = source.partition(client)
    except GeartrainError:
        raise
    except Exception as error:
        reason = as_user_error(error) or f"{type(error).__name__}: {error}"
        raise TaskError(f"the partition failed for {name}: {reason}") from error
    if dataset is None or (isinstance(dataset, Sized) and not len(dataset)):
        return None
    if isinstance(dataset, range | list | np.ndarray) and isinstance(dataset[0], int | np.integer):
        raise TaskError(f"{name} is {reprlib.repr(dataset)}; return a dataset, such as Subset(data, indices)")
    own = replace(source, data=dataset, partition=IID, clients=None, task_argument_name=name)
    if own.size is None:
        raise TaskError(f"{name} has no length, by which it would be weighted; return a map-style dataset")
    return ClientData(own, np.arange(own.size))


def datasets_of_clients(source: DataSource, count: int) -> Iterator[DataSource]:
    """Yield what the function `source.partition` gives each of `count` clients, unless that is empty."""
    for client in range(count):
        data = _call_partition(source, client)
        if data is not None:
            yield data.source


def pooled_source(source: DataSource, batch: int) -> DataSource:
    """Return data like that of all clients together, which belongs to nobody. Without `train_data`, it is one's.

    It is repeated to fill a global `batch`, which exceeds it if the local batch is that of the largest client.
    """
    if "_pooled" not in vars(source):
        vars(source)["_pooled"] = _pool(source)
    pooled: DataSource = vars(source)["_pooled"]
    if pooled.size and pooled.size < batch:
        return replace(pooled, data=ConcatDataset([pooled.dataset] * math.ceil(batch / pooled.size)))
    return pooled


def _pool(source: DataSource) -> DataSource:
    if source.data is None:
        return clients_of(source, source.clients or 1, 0).data(0).source
    if callable(source.partition) or isinstance(source.partition, str):
        data = source.dataset
    else:
        clients = clients_of(source, len(source.partition), 0)
        indices = np.unique(np.concatenate([clients.data(client).indices for client in range(clients.count)]))
        data = source.dataset if len(indices) == source.size else Subset(source.dataset, indices.tolist())
    return replace(source, data=data, partition=IID, clients=None)


def clients_of(source: DataSource, count: int, seed: int) -> Clients:
    """Return the `count` clients of `source`. They are made once in each process."""
    cache: dict[tuple[int, int], Clients] = vars(source).setdefault("_clients", {})
    if (count, seed) not in cache:
        if len(cache) > 1:  # a comparison goes through many seeds
            del cache[next(iter(cache))]
        cache[count, seed] = Clients(source, count, seed)
    return cache[count, seed]
