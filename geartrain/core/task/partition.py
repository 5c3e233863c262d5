"""Partitions, which give each client a fixed part of a dataset.

The built-in ones make equally large parts, so that no worker is empty, and batch weights and epochs keep their meaning.
"""

from __future__ import annotations

import math
import reprlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import TensorDataset

from geartrain.common.errors import TaskError

Partition = str | Sequence[Any] | Callable[[int], Any]
"""A name, each client's indices, or a function from a client's number to its dataset."""

IID = "iid"
_SORTED = "sorted"
_MIN_CLASS_SHARE = 1e-12  # lets a client take other classes once its own are used up


def check_partition(partition: Any, clients: int | None, argument: str = "partition") -> None:
    """Raise `TaskError` unless `partition` has one of the forms of a `Partition`, for `clients` if that is given."""
    if callable(partition):
        return
    if isinstance(partition, str):
        if partition not in (IID, _SORTED):
            _dirichlet_concentration(partition)
    elif not isinstance(partition, Sequence | np.ndarray | Tensor) or len(partition) == 0:
        raise TaskError(
            f"{argument}={reprlib.repr(partition)} is not valid; give a name like dirichlet-0.5, a list with each "
            "client's indices, or a function from a client's number to its dataset"
        )
    elif clients not in (None, len(partition)):
        raise TaskError(f"{argument} has indices for {len(partition)} clients, but there are {clients}")


def check_indices(parts: Sequence[Any], size: int, dataset: str, *, allow_empty: bool = False) -> list[np.ndarray]:
    """Return each client's indices into a dataset of `size` samples. Raises `TaskError` if one has invalid ones."""
    arrays = []
    for client, part in enumerate(parts):
        subject = f"the partition of {dataset} gives client {client}"
        is_list = isinstance(part, Sequence | np.ndarray | Tensor) and not isinstance(part, str)
        try:
            indices = np.asarray(part if is_list else None)
        except ValueError:
            indices = np.asarray(None)
        if indices.ndim != 1 or (len(indices) and not np.issubdtype(indices.dtype, np.integer)):
            raise TaskError(
                f"{subject} {reprlib.repr(part)}; give a list of integers, or for datasets a function like "
                "lambda client: datasets[client]"
            )
        if not len(indices) and not allow_empty:
            raise TaskError(f"{subject} no samples; leave that client out")
        outside = indices[(indices < 0) | (indices >= size)]
        if len(outside):
            raise TaskError(f"{subject} the index {outside[0]}; give indices from 0 to {size - 1}")
        arrays.append(indices)
    return arrays


def _dirichlet_concentration(partition: str) -> float:
    name, _, number = str(partition).partition("-")
    try:
        concentration = float(number)
    except ValueError:
        concentration = math.nan
    if name != "dirichlet" or not 0 < concentration < math.inf:
        raise TaskError(
            f"partition={partition!r} is not valid; give iid, sorted, or dirichlet with a positive concentration, "
            "like dirichlet-0.5"
        )
    return concentration


def has_stored_labels(dataset: Any) -> bool:
    """Return whether `read_labels` need not load the samples."""
    return hasattr(dataset, "targets") or type(dataset) is TensorDataset


def read_labels(dataset: Any) -> np.ndarray:
    """Return the class of each sample of a map-style dataset, shaped `(samples,)`.

    It is the dataset's `targets`, as in torchvision. Otherwise every sample is read, for its "label" or second item.

    Raises:
        TaskError: If that does not give one integer per sample.
    """
    problem = TaskError(
        'partition needs one integer class per sample of train_data; return (input, label) or {"label": ...}, '
        "or give the dataset an attribute `targets`"
    )
    try:
        if hasattr(dataset, "targets"):
            labels = np.asarray(dataset.targets)
        elif type(dataset) is TensorDataset:
            labels = np.asarray(dataset.tensors[1])
        else:
            labels = np.asarray([_label_of(dataset[index]) for index in range(len(dataset))])
    except (LookupError, TypeError, ValueError) as error:
        raise problem from error
    if labels.shape != (len(dataset),) or not np.issubdtype(labels.dtype, np.integer):
        raise problem
    return labels


def _label_of(sample: Any) -> Any:
    if isinstance(sample, Mapping):
        return sample["label"]
    if isinstance(sample, tuple | list):
        return sample[1]
    return None


def partition_samples(labels: np.ndarray, partition: str, sizes: Sequence[int], seed: int) -> list[np.ndarray]:
    """Return the ascending indices of each client's samples. Every sample goes to exactly one client.

    "sorted" cuts the samples, in the order of their labels, into consecutive parts. With "dirichlet-A", each client
    draws its shares of the classes from a symmetric Dirichlet distribution with concentration A, as in Hsu, Qi and
    Brown 2019, arXiv 1909.06335. Samples are not reused, so the last clients get the classes that remain.

    Args:
        sizes: The number of samples of each client. They add up to `len(labels)`.

    Example:
        >>> [part.tolist() for part in partition_samples(np.array([1, 0, 1, 0]), "sorted", [2, 2], seed=0)]
        [[1, 3], [0, 2]]
    """
    if partition == _SORTED:
        order = np.argsort(labels, kind="stable")
        return [np.sort(part) for part in np.split(order, np.cumsum(sizes)[:-1])]

    concentration = _dirichlet_concentration(partition)
    generator = np.random.default_rng(seed)
    unused = [generator.permutation(np.flatnonzero(labels == label)) for label in np.unique(labels)]
    parts = []
    for size in sizes:
        shares = generator.dirichlet([concentration] * len(unused)) + _MIN_CLASS_SHARE
        part: list[int] = []
        while len(part) < size:
            shares[[len(samples) == 0 for samples in unused]] = 0
            counts = generator.multinomial(size - len(part), shares / shares.sum())
            for index, count in enumerate(counts):
                part.extend(unused[index][:count])
                unused[index] = unused[index][count:]
        parts.append(np.sort(part))
    return parts


def partition_like(parts: Sequence[np.ndarray], labels: np.ndarray, other_labels: np.ndarray) -> list[np.ndarray]:
    """Divide another dataset so that each client gets the share of each class that it has in `parts`.

    Example:
        >>> parts = [np.array([0]), np.array([1, 2])]
        >>> [part.tolist() for part in partition_like(parts, np.array([7, 7, 8]), np.array([8, 7, 7, 9]))]
        [[1], [0, 2]]
    """
    owners = np.repeat(np.arange(len(parts)), [len(part) for part in parts])
    owned_labels = labels[np.concatenate(parts)]
    other_owners = np.full(len(other_labels), -1)
    for label in np.unique(owned_labels):
        candidates = owners[owned_labels == label]
        samples = np.flatnonzero(other_labels == label)
        midpoints = (np.arange(len(samples)) + 0.5) * len(candidates) / max(1, len(samples))
        other_owners[samples] = candidates[midpoints.astype(int)]
    order = np.argsort(other_owners, kind="stable")
    return np.split(order, np.searchsorted(other_owners[order], np.arange(len(parts))))[1:]
