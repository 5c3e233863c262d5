"""`Batch`, a pytree of samples with its share of the global batch, and the `Batches` loader interface."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, MutableMapping, Sequence
from dataclasses import dataclass, fields, is_dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from geartrain.common.errors import StrategyError, TaskError
from geartrain.common.options import Option
from geartrain.common.torch_compat import tree_map
from geartrain.core.splits import share_ranges, split_into_microbatches

SplitFn = Callable[[Any, int, int], Any]
"""Function from a collated batch, `start` and `stop` to the batch of the samples in that range."""


@dataclass(frozen=True)
class Batch:
    """The samples for one forward pass.

    Attributes:
        data: The collated samples, as the task's loss receives them: any nesting of tuples, lists, mappings,
            dataclasses and registered pytree nodes.
        num_samples: Number of samples in `data`.
        weight: Fraction of the global batch's samples, in (0, 1].
        split_fn: Replaces the default way to select samples, which slices tensors along dim 0.
    """

    data: Any
    num_samples: int
    weight: float = 1.0
    split_fn: SplitFn | None = None

    @classmethod
    def pair(cls, inputs: Tensor, targets: Tensor, weight: float = 1.0) -> Batch:
        """Return the batch `(inputs, targets)`. Both have shape `(num_samples, ...)`."""
        return cls((inputs, targets), len(inputs), weight)

    @property
    def is_pair(self) -> bool:
        """Whether `data` consists of exactly two tensors, the inputs and the targets."""
        data = self.data
        return isinstance(data, tuple | list) and len(data) == 2 and all(isinstance(item, Tensor) for item in data)

    @property
    def inputs(self) -> Tensor:
        """The inputs of an `(inputs, targets)` batch. Raises `TaskError` for other batches."""
        return self._inputs_and_targets()[0]

    @property
    def targets(self) -> Tensor:
        """The targets of an `(inputs, targets)` batch. Raises `TaskError` for other batches."""
        return self._inputs_and_targets()[1]

    def _inputs_and_targets(self) -> Sequence[Tensor]:
        if not self.is_pair:
            raise TaskError(
                f"this strategy needs batches of two tensors, (inputs, targets), but got a {type(self.data).__name__} "
                f"with {len(self.tensors())} tensor(s).\n  return a pair from collate_fn, or use ddp or fsdp"
            )
        return tuple(self.data)

    def tensors(self) -> list[Tensor]:
        """Return all tensors in `data`, in a fixed order."""
        return [leaf for leaf in self.leaves() if isinstance(leaf, Tensor)]

    def leaves(self) -> list[Any]:
        """Return the tensors and other values in `data`, in a fixed order. A list of plain values is one leaf."""
        leaves: list[Any] = []

        def collect(leaf: Any) -> Any:
            leaves.append(leaf)
            return leaf

        _map_leaves(collect, self.data)
        return leaves

    @property
    def shapes(self) -> tuple[torch.Size, ...]:
        """The shapes of `tensors()`."""
        return tuple(tensor.shape for tensor in self.tensors())

    def map(self, function: Callable[[Tensor], Any]) -> Batch:
        """Return a batch with new containers in which `function` has been applied to every tensor."""

        def map_leaf(leaf: Any) -> Any:
            return function(leaf) if isinstance(leaf, Tensor) else leaf

        data = _map_leaves(map_leaf, self.data)
        return Batch(data, self.num_samples, self.weight, self.split_fn)

    def to(self, device: torch.device | str) -> Batch:
        """Return the batch on `device`. Moves tensors and other objects with a `to` method, such as graphs.

        The host does not wait for the copy of a plain tensor to a GPU; see `_copy_ahead`.
        """
        device = torch.device(device)

        def move_leaf(leaf: Any) -> Any:
            if device.type == "cuda" and _is_plain_host_tensor(leaf):
                return _copy_ahead(leaf, device)
            return leaf.to(device) if hasattr(leaf, "to") else leaf

        data = _map_leaves(move_leaf, self.data)
        return Batch(data, self.num_samples, self.weight, self.split_fn)

    def slice(self, start: int, stop: int) -> Batch:
        """Return the samples in `range(start, stop)`. Raises `TaskError` if they are not along dim 0."""
        if (start, stop) == (0, self.num_samples):
            return self
        if self.split_fn:
            data = self.split_fn(self.data, start, stop)
        else:
            data = _map_leaves(lambda leaf: _slice_leaf(leaf, self.num_samples, start, stop), self.data)
        num_samples = stop - start
        return Batch(data, num_samples, self.weight * num_samples / self.num_samples, self.split_fn)

    def split(self, count: int) -> list[Batch]:
        """Return `count` near-equal micro-batches. Raises `StrategyError` if there are too few samples."""
        if self.num_samples < count:
            raise StrategyError(
                f"a worker's {self.num_samples} sample(s) cannot be divided among {count} micro-batches; "
                "give a larger batch, or fewer micro-batches"
            )
        return self.split_into(split_into_microbatches(self.num_samples, count))

    def split_into(self, sizes: Sequence[int]) -> list[Batch]:
        """Return micro-batches of the given sizes, which add up to `num_samples`."""
        return [self.slice(positions.start, positions.stop) for positions in share_ranges(sizes)]


def check_can_slice(small: Batch, large: Batch) -> None:
    """Raise `TaskError` unless slicing selects the samples of a task's batches. It takes two sizes to tell."""
    if small.split_fn:
        return
    for batch in (small, large):  # in either one, another dimension may have the number of samples by chance
        batch.slice(0, 1)
    extra_samples = large.num_samples - small.num_samples
    if 0 < extra_samples <= len(large.leaves()) - len(small.leaves()):
        raise TaskError(
            "a batch cannot be split, because it contains a list with a tensor or a container for each sample.\n"
            "  put the samples along dim 0 of dense tensors, or give Task(split_batch=lambda batch, start, stop: ...)"
        )


def shared_list_lengths(small: Batch, large: Batch) -> list[int]:
    """Return the lengths of the lists of plain values that do not grow with the batch.

    In a batch with exactly that many samples, slicing takes such a list for one with a value per sample.
    """
    if small.split_fn:
        return []
    lengths = []
    for first, second in zip(small.leaves(), large.leaves(), strict=False):
        if _is_scalar_list(first) and _is_scalar_list(second) and len(first) == len(second):
            lengths.append(len(first))
    return lengths


def _is_plain_host_tensor(value: Any) -> bool:
    if type(value) is not Tensor or value.device.type != "cpu":
        return False
    return value.layout == torch.strided and not (value.is_nested or value.is_quantized or value.requires_grad)


@functools.cache
def _copy_stream(device: torch.device) -> Any:
    return torch.cuda.Stream(device)


def _copy_ahead(tensor: Tensor, device: torch.device) -> Tensor:
    """Start copying `tensor` to a GPU, through pinned memory and on a stream of its own.

    The host runs a step ahead of the GPU, so the copy overlaps the previous step. No batch is read early, which would
    change the data position that a checkpoint stores.
    """
    # Even a pinned tensor is copied, because a loader may refill it before the GPU has read it.
    pinned = torch.empty_like(tensor, pin_memory=True).copy_(tensor)
    compute_stream = torch.cuda.current_stream(device)
    copy_stream = _copy_stream(compute_stream.device)
    with torch.cuda.stream(copy_stream):
        moved = pinned.to(device, non_blocking=True)
    compute_stream.wait_stream(copy_stream)
    moved.record_stream(compute_stream)  # or the next copy could reuse its memory while this step still reads it
    return moved


_SCALAR_TYPES = (str, bytes, int, float, type(None))


def _is_scalar_list(value: Any) -> bool:
    """Return whether `value` is a sequence of plain values, which is how strings are collated."""
    return isinstance(value, list | tuple) and all(isinstance(item, _SCALAR_TYPES) for item in value)


def _map_leaves(function: Callable[[Any], Any], data: Any) -> Any:
    """Like `tree_map`, but also enter dataclasses and unregistered mappings, such as a tokenizer's output."""
    if (type(data) is tuple or type(data) is list) and data and all(type(item) is Tensor for item in data):
        return type(data)(map(function, data))  # the usual batch, for which `tree_map` takes as long as a small layer

    def visit(node: Any) -> Any:
        if isinstance(node, MutableMapping):
            mapping = copy.copy(node)
            for key, value in node.items():
                mapping[key] = _map_leaves(function, value)
            return mapping
        if is_dataclass(node):
            instance = copy.copy(node)
            for field in fields(node):
                object.__setattr__(instance, field.name, _map_leaves(function, getattr(node, field.name)))
            return instance
        return function(node)

    return tree_map(visit, data, is_leaf=_is_scalar_list)


def _slice_leaf(leaf: Any, num_samples: int, start: int, stop: int) -> Any:
    if isinstance(leaf, _SCALAR_TYPES):
        return leaf
    if _is_scalar_list(leaf):
        if len(leaf) == num_samples:
            return leaf[start:stop]
        return leaf  # not one value per sample, so it describes the whole batch
    description = f"a {type(leaf).__name__}"
    if isinstance(leaf, Tensor | np.ndarray):
        if leaf.ndim == 0:
            return leaf
        is_dense = not isinstance(leaf, Tensor) or leaf.layout == torch.strided
        if is_dense and len(leaf) == num_samples:
            return leaf[start:stop]
        kind = "tensor" if is_dense else "sparse tensor"
        description = f"a {kind} of shape {tuple(leaf.shape)}"
    raise TaskError(
        f"a batch of {num_samples} samples cannot be split, because it contains {description}.\n"
        "  put the samples along dim 0 of dense tensors, or give Task(split_batch=lambda batch, start, stop: ...)"
    )


class Batches(Protocol):
    """One rank's data loader, which yields its shard of a fixed sequence of global batches.

    Global batch k holds the same samples for any number of workers. Worker r gets the r-th contiguous shard, and the
    first `batch % num_workers` workers get one extra sample. Only a sharded stream's order depends on the number of
    workers that the run started with.
    """

    def take(self, num_samples: int | None = None) -> Batch:
        """Return this rank's shard of the next global batch, or `num_samples` samples from its own stream."""
        ...

    def set_local_batch_sizes(self, sizes: Sequence[int]) -> None:
        """Split future global batches into shards of the given sizes instead of evenly."""
        raise TaskError(
            "the batches of this task can only be split into equal local batches.\n"
            "  leave out {} (and `batch_split` of the cluster file), "
            "or give them a method set_local_batch_sizes(sizes)",
            Option("batch_split"),
        )

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: dict[str, Any]) -> None: ...
