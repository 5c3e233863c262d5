"""`DataSource`, a dataset together with the options for turning it into batches."""

from __future__ import annotations

import copy
import itertools
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

from geartrain.common.errors import TaskError
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat import RankView
from geartrain.core.task.batch import Batch, SplitFn
from geartrain.core.task.partition import IID, Partition, check_partition, read_labels
from geartrain.core.task.rng import fork_rng


@dataclass(frozen=True, eq=False)
class DataSource:
    """A dataset and how to load it. See `Task` for the options.

    Args:
        data: A map-style or iterable dataset, or a function that returns one. None if `partition` is a function.
        task_argument_name: The name of the dataset in error messages.
        is_shard: Whether `data` is a stream that holds only this process's part of the data.
    """

    data: Any
    collate_fn: Callable[[list[Any]], Any] | None = None
    split_batch: SplitFn | None = None
    shuffle: bool = True
    loader_workers: int = 0
    task_argument_name: str = "train_data"
    is_shard: bool = False
    partition: Partition = IID
    clients: int | None = None

    def __post_init__(self) -> None:
        check_partition(self.partition, self.clients)
        if not self._is_lazy and not (self.data is None and callable(self.partition)):
            _check_dataset(self.task_argument_name, self.data)

    @property
    def has_clients(self) -> bool:
        """Whether the data belongs to clients."""
        return self.clients is not None or not isinstance(self.partition, str) or self.partition != IID

    @property
    def num_clients(self) -> int | None:
        """The number of clients, or None if there is one for each worker."""
        if isinstance(self.partition, str) or callable(self.partition):
            return self.clients
        return len(self.partition)

    @cached_property
    def partition_name(self) -> str:
        """Describes the partition, so that a change can be noticed."""
        if callable(self.partition):
            return "a function"
        if isinstance(self.partition, str):
            return self.partition
        checksum = 0
        for part in self.partition:
            checksum = zlib.crc32(np.append(np.asarray(part, np.int64), -1).tobytes(), checksum)
        return f"indices with the checksum {checksum:08x}"

    @classmethod
    def from_tensors(cls, *tensors: Tensor) -> DataSource:
        """Return a source of in-memory tensors with samples along dim 0."""
        return cls(TensorDataset(*tensors))

    @property
    def _is_lazy(self) -> bool:
        return isinstance(self.data, type) or (callable(self.data) and not hasattr(self.data, "__getitem__"))

    @cached_property
    def dataset(self) -> Any:
        """The dataset. A function that creates it is called once per process, with the same seed in each."""
        if not self._is_lazy:
            return self.data
        try:
            with fork_rng(0), self._factory_view.applied():
                dataset = self.data()
        except (KeyError, TypeError, ValueError):
            if not self._factory_view.was_read:
                raise
            with fork_rng(0), RankView(0, 1).applied():  # it needs a rank, which the calling process does not have
                dataset = self.data()
        return _check_dataset(self.task_argument_name, dataset)

    @cached_property
    def _factory_view(self) -> RankView:
        return RankView()

    @property
    def factory_reads_rank(self) -> bool:
        """Whether the function that creates the dataset asks for the rank or the world size."""
        return self.dataset is not None and self._factory_view.was_read  # the first operand calls the function

    @cached_property
    def size(self) -> int | None:
        """The number of samples, or None for an iterable dataset, and if only the clients have datasets."""
        return len(self.dataset) if _is_map_style(self.dataset) else None

    @property
    def is_stream(self) -> bool:
        """Whether the dataset is iterable."""
        return self.data is not None and self.size is None

    @cached_property
    def labels(self) -> np.ndarray:
        """The class of each sample of a map-style dataset; see `read_labels`."""
        with fork_rng(0):
            return read_labels(self.dataset)

    @property
    def is_plain_tensors(self) -> bool:
        """Whether a batch can be loaded by indexing tensors, without running user code."""
        return type(self.dataset) is TensorDataset and self.collate_fn is None

    def copy_dataset(self) -> Any:
        """Return a copy of the dataset for the current `RankView`. Raises `TaskError` if it cannot be copied."""
        if self.factory_reads_rank:
            with fork_rng(0):
                return self.data()
        dataset = self.dataset
        # Hugging Face streams refer to a global cache, which grows while it is copied in a new thread or process.
        hub = sys.modules.get("huggingface_hub.hf_file_system")
        cache = getattr(getattr(hub, "HfFileSystem", None), "_cache", None)
        try:
            return copy.deepcopy(dataset, memo={id(cache): cache})
        except TypeError as error:
            if not self._is_lazy:
                raise TaskError(
                    f"{self.task_argument_name} cannot be copied: {error}; pass a function that creates it"
                ) from error
        with fork_rng(0):  # a new dataset is as good as a copy
            return self.data()

    def set_epoch(self, epoch: int, seed: int) -> None:
        """Call `set_epoch` of a map-style dataset, if it has that method, with the same random numbers on all ranks."""
        # It may be slow, so it is not repeated. Simulated ranks share the dataset, and therefore this record.
        if not hasattr(self.dataset, "set_epoch") or vars(self).get("_epoch_and_seed") == (epoch, seed):
            return
        with fork_rng(derive_seed(seed, 0, f"epoch {epoch}")):
            self.dataset.set_epoch(epoch)
        if len(self.dataset) != self.size:
            raise TaskError(
                f"set_epoch changed the length of {self.task_argument_name} from {self.size} to {len(self.dataset)}; "
                "keep it constant, or use an IterableDataset"
            )
        vars(self)["_epoch_and_seed"] = (epoch, seed)

    def load(self, indices: Tensor) -> Any:
        """Return the collated samples of a map-style dataset at the given 1D `indices`."""
        if self.is_plain_tensors:
            return self.dataset[indices]
        return self.collate(self.read(indices))

    def read(self, indices: Tensor) -> Any:
        """Like `load`, but return what `collate` takes."""
        get_many = getattr(self.dataset, "__getitems__", None)  # the batched lookup that `DataLoader` also prefers
        if get_many:
            return get_many(indices.tolist())
        return [self.dataset[index] for index in indices.tolist()]

    def collate(self, samples: list[Any]) -> Any:
        """Merge samples into a batch."""
        return (self.collate_fn or default_collate)(samples)

    def unshuffled_batches(self, batch_size: int) -> Iterator[Batch]:
        """Yield every sample once, without shuffling. The last batch may be smaller."""
        if self.size is not None:
            for indices in torch.arange(self.size).split(batch_size):
                yield Batch(self.load(indices), len(indices))
            return
        for samples in self.stream_samples(batch_size):
            yield Batch(self.collate(samples), len(samples))

    def stream_samples(self, batch_size: int) -> Iterator[list[Any]]:
        """Yield the `unshuffled_batches` of a stream before they are collated."""
        only_rank = RankView(0, 1)  # a stream that shards itself then yields all its samples
        with only_rank.applied():
            stream = (sample for sample in self.copy_dataset())  # iterating may change the dataset's state
        while True:
            with only_rank.applied():
                samples = list(itertools.islice(stream, batch_size))
            if not samples:
                return
            yield samples

    def __getstate__(self) -> dict[str, Any]:
        return {field.name: getattr(self, field.name) for field in fields(self)}  # without a lazily created dataset


def _is_map_style(dataset: Any) -> bool:
    return not isinstance(dataset, IterableDataset) and hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")


def _check_dataset(argument: str, dataset: Any) -> Any:
    """Return `dataset`, or raise `TaskError` if it is not usable as one."""
    if isinstance(dataset, DataLoader):
        fix = "pass its dataset and collate_fn, since geartrain makes the batches"
    elif isinstance(dataset, Mapping):
        fix = "pass one dataset, such as data['train']"
    elif isinstance(dataset, tuple) and all(isinstance(item, Tensor) for item in dataset):
        fix = "wrap the tensors in a torch.utils.data.TensorDataset"
    elif isinstance(dataset, getattr(sys.modules.get("torchdata.nodes"), "BaseNode", ())):
        fix = "wrap it in torchdata.nodes.Loader"
    elif isinstance(dataset, Iterator) and not isinstance(dataset, IterableDataset):
        fix = "it can be read only once, so wrap it in a torch.utils.data.IterableDataset"
    elif isinstance(dataset, str | bytes) or not (_is_map_style(dataset) or isinstance(dataset, Iterable)):
        fix = "pass a Dataset with __getitem__ and __len__, or an IterableDataset"
    elif _is_map_style(dataset) and len(dataset) == 0:
        fix = "it is empty and needs at least one sample"
    else:
        return dataset
    raise TaskError(f"{argument} is a {type(dataset).__name__}; {fix}")
