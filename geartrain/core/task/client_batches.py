"""The batches of a worker that trains on the data of one client at a time."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np

from geartrain.common.compute_accounting import inspecting, untimed
from geartrain.common.errors import TaskError
from geartrain.common.seeding import derive_seed
from geartrain.core.task.batch import Batch
from geartrain.core.task.clients import ClientData, clients_of
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.sharded_batches import BatchReader, ShardedBatches


class ClientBatches(ShardedBatches):
    """One worker's batches of its client's data.

        order of client c in its epoch e = permutation drawn from (seed, c, e)
        weight of a batch                = the client's samples / the samples of all clients in the cohort

    A worker that keeps its client reads one epoch after the other, and a batch may span two. After `start_round`, the
    round begins with a new epoch instead, so the batches of a client do not depend on when it was drawn before.

    Args:
        num_clients: Default: that of `source`, or one for each worker.
        cohort: The client of each worker. Default: the first ones.

    Attributes:
        clients, client: The task's clients, and the one that is read.
    """

    def __init__(
        self,
        source: DataSource,
        *,
        rank: int,
        num_workers: int,
        batch: int,
        seed: int,
        num_clients: int | None = None,
        cohort: Sequence[int] | None = None,
    ) -> None:
        count = num_clients or source.num_clients or num_workers
        if count < num_workers:
            raise TaskError(
                f"the data belongs to {count} client(s), so {num_workers - count} of {num_workers} workers would have "
                f"none; give {count} worker(s), or the task more clients"
            )
        self.clients = clients_of(source, count, seed)
        self.clients.check()
        self.clients.keep_loaded(2 * num_workers)  # workers may be in different rounds
        self._cohort = range(num_workers) if cohort is None else cohort
        self._share: float | None = None  # of the cohort's samples
        self.client = self._cohort[rank]
        self._round_batches: list[range] | None = None
        self._round_start = 0
        super().__init__(source, rank=rank, num_workers=num_workers, batch=batch, seed=seed)

    def _make_reader(self) -> BatchReader:
        return _ClientReader(self.source, self._batch, self._seed, self.clients.count, self.client)

    def start_round(self, client: int, cohort: Sequence[int], index: int, steps: int, epochs: int | None) -> None:
        """Read the data of `client` in round `index` of `steps` steps: that many batches, or `epochs` passes.

        Raises:
            TaskError: If the passes take more steps.
        """
        self.client = client
        self._cohort = cohort
        self._reader = self._make_reader()
        self._round_start = index * steps
        self._share = self._find_share()
        size = self.clients.size(client)
        batch_size = len(self._shard)
        if epochs is None:
            first = index * math.ceil(steps * batch_size / size) * size
            starts = range(first, first + steps * batch_size, batch_size)
            self._round_batches = [range(start, start + batch_size) for start in starts]
            return
        self._round_batches = []
        for epoch in range(index * epochs, (index + 1) * epochs):
            positions = range(epoch * size, (epoch + 1) * size)
            self._round_batches += [positions[start : start + batch_size] for start in range(0, size, batch_size)]
        if len(self._round_batches) > steps:
            raise TaskError(
                f"client {client} has {size} samples, so local_epochs={epochs} takes {len(self._round_batches)} steps "
                f"of {batch_size}, but period={steps}.\n  give the steps of the largest client as the period"
            )

    def _find_share(self) -> float:
        """Return the client's share of the cohort's samples. This loads the datasets that are not known yet."""
        with untimed():
            total = self.clients.total_size(tuple(self._cohort))
            return self.clients.size(self.client) / total

    @property
    def has_finished_round(self) -> bool:
        """Whether the client has made its passes in this round."""
        return self._round_batches is not None and self._next_batch - self._round_start >= len(self._round_batches)

    def take(self, num_samples: int | None = None) -> Batch:
        if self._share is None:
            self._share = self._find_share()
        share = self._share
        if num_samples is not None:
            batch = super().take(num_samples)
            return replace(batch, weight=batch.weight * share * len(self._cohort))
        if self._round_batches is None:
            return replace(super().take(), weight=share)
        positions = self._round_batches[self._next_batch - self._round_start]
        self._next_batch += 1
        data = self._load_local_samples(self._rank, self._num_workers, positions)
        return Batch(data, len(positions), share, self.source.split_batch)

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "clients": self.clients.count, "client": self.client}

    def load_state_dict(self, state: dict[str, Any], all_states: Iterable[dict[str, Any]] = ()) -> None:
        if state.get("clients", self.clients.count) != self.clients.count:
            raise TaskError(
                f"the checkpoint has {state['clients']} clients, and the task {self.clients.count}; "
                "resume with the same ones"
            )
        if self.source.num_clients is None and self._num_workers < self.clients.count:
            self._add_notes([f"only {self._num_workers} of {self.clients.count} clients remain, with their data"])
        if state.get("client") != self.client:  # the saved sample is another client's
            state = {**state, "first_read": None}
        super().load_state_dict(state, all_states)


class _ClientReader(BatchReader):
    """Reads the data of one client. Unlike with other data, a worker never collates the samples of others."""

    def __init__(self, source: DataSource, batch: int, seed: int, num_clients: int, client: int) -> None:
        super().__init__(source, batch, seed)
        self._num_clients = num_clients
        self._client = client
        self._data: ClientData | None = None
        self._order = (-1, np.arange(0))  # an epoch and its order

    def __getitem__(self, key: tuple[int, range]) -> Any:
        index, shard = key
        with self.isolated_rng(0, f"batch {index}"):
            return self.read_local_samples(0, 1, range(index * len(shard), (index + 1) * len(shard)))

    @contextmanager
    def isolated_rng(self, stream: int, position: str) -> Iterator[None]:
        with untimed():
            if self._load_data().source.is_plain_tensors:
                with inspecting():
                    yield
            else:
                with fork_rng(derive_seed(self._seed, self._client, position)):
                    yield

    def _load_data(self) -> ClientData:
        if self._data is None:
            self._data = clients_of(self._source, self._num_clients, self._seed).data(self._client)
        return self._data

    def read_local_samples(self, rank: int, num_workers: int, positions: range) -> Any:
        data = self._load_data()
        size = len(data.indices)
        data.source.set_epoch(positions.start // size, self._seed)
        chunks = []
        while positions:
            epoch, offset = divmod(positions.start, size)
            chunks.append(self._epoch_order(epoch, size)[offset : offset + len(positions)])
            positions = positions[len(chunks[-1]) :]
        return data.load(np.concatenate(chunks))

    def _epoch_order(self, epoch: int, size: int) -> np.ndarray:
        if not self._source.shuffle:
            return np.arange(size)
        if self._order[0] != epoch:
            self._order = (epoch, np.random.default_rng([self._seed, self._client, epoch]).permutation(size))
        return self._order[1]
