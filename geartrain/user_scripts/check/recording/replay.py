"""Records the batches and random draws of each rank, and feeds them, concatenated, to a run on one rank.

Values are taken where they enter a step: from a `DataLoader`, from a random operator, or from an operator on plain data
outside the model, such as a slice or a copy to the GPU. Everything that the script computes from them, such as a count
of tokens, then follows by itself. A value is identified by the call stack, not by the framework that produces it.
"""

from __future__ import annotations

import functools
import pickle
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from geartrain.common.torch_compat import current_graph_task_id, without_dispatch_modes
from geartrain.common.torch_compat.introspection import unwrap_local_tensor
from geartrain.common.usercode.stack_frames import innermost_model_location, user_stack
from geartrain.user_scripts.check.recording.forward_observer import find_tensors
from geartrain.user_scripts.check.recording.patches import replaces
from geartrain.user_scripts.check.recording.records import DETAILED_STEPS, RecordWriter, ScriptStep
from geartrain.user_scripts.check.recording.tensor_dependencies import MODEL, REPLAYED, TensorDependencyTracker
from geartrain.user_scripts.check.recording.tensor_summary import local_shard_to_numpy

_MAX_VALUES_PER_SITE = 512
_MAX_VALUE_BYTES = 64 * 2**20
_MAX_STEP_BYTES = 256 * 2**20
_IGNORED_LABEL = -100
_ATTENTION_DROPOUT_POSITION = 4

ValueKind = Literal["batch", "draw", "draw in place", "data", "view"]
Arrays = list[NDArray[Any]]


class ValuePosition(NamedTuple):
    """Identifies a value in all runs: the `ordinal`-th that `site` produced for one backward pass of a step."""

    step: int
    backward_pass: int
    site: tuple[object, ...]
    ordinal: int


@dataclass(frozen=True)
class StepValues:
    """The values that entered one step on one rank. A loader's batch has several arrays; all others have one."""

    values: dict[ValuePosition, Arrays]


@dataclass(frozen=True)
class ReplayPlan:
    """What a replay is fed.

    Attributes:
        ranks: The values of each rank that trains on its own samples, or of each micro-batch of `merged_step`.
        num_merged: Number of recorded micro-batches that make up one micro-batch of the replay.
        batch_sizes: The first dimensions of the recorded model inputs.
        split_batch_norm: Whether batch norm must see the recorded micro-batches one at a time.
        weights: The copies or shards of the initial weights by name, if one rank would draw others.
        merged_step: An accumulated step whose last micro-batch is fed all of them, and alone makes the gradients.
        copies: Whether nothing is merged, and each rank instead repeats the work of one of the recorded `ranks`.
    """

    ranks: list[dict[ValuePosition, Arrays]]
    num_merged: int
    batch_sizes: frozenset[int]
    split_batch_norm: bool
    weights: dict[str, Arrays]
    merged_step: int | None = None
    copies: bool = False

    @functools.cached_property
    def recurring_sites(self) -> set[object]:
        """The sites that produce values in later steps too, unlike those of the script's setup."""
        return {position.site for position in self.ranks[0] if position.step}

    def values_at(self, position: ValuePosition) -> list[Arrays] | None:
        """Return the recorded values that together replace one value of the replay, or None if any is missing."""
        parts = []
        first = position.backward_pass * self.num_merged
        for index in range(first, first + self.num_merged):
            backward_pass, rank = divmod(index, len(self.ranks))
            part = self.ranks[rank].get(position._replace(backward_pass=backward_pass))
            if part is None:
                return None
            parts.append(part)
        return parts


class ValueTape:
    """Records the values that enter the first steps or, given a `plan`, replaces them.

    Attributes:
        in_loader: Whether a `DataLoader` is making a batch, whose parts need no record of their own.
    """

    def __init__(
        self, tracker: TensorDependencyTracker, writer: RecordWriter, records: bool, plan: ReplayPlan | None
    ) -> None:
        self._tracker = tracker
        self._writer = writer
        self._records = records
        self._plan = plan
        self.in_loader = False
        self._counts: Counter[object] = Counter()
        self._pending: dict[ValuePosition, tuple[ValueKind, Arrays]] = {}
        self._pending_bytes = 0
        self._replayed_sizes: set[int] = set()
        self._site_bits: dict[object, int] = {}
        self._trained_sites: set[object] = set()

    @property
    def is_active(self) -> bool:
        """Whether values are recorded or replaced at the moment."""
        is_used = self._records or self._plan is not None
        return is_used and self._tracker.step.index < DETAILED_STEPS and not self.in_loader

    def install(self) -> None:
        """Make the randomness and the batch statistics that are hidden inside kernels replayable."""
        _expose_attention_dropout()
        if self._plan is not None and self._plan.split_batch_norm:
            _split_batch_norm(self._count_merged_parts)
        if self._plan is not None and self._plan.merged_step is not None:
            self._train_on_last_micro_batch(self._plan)

    def _count_merged_parts(self) -> int:
        """Return how many recorded batches make up the current one."""
        assert self._plan is not None
        step = self._tracker.step
        # A checkpointed layer runs again after its backward pass has been counted.
        index = len(step.backward_passes) - (current_graph_task_id() != -1)
        is_merged_pass = step.index == self._plan.merged_step and index == self._plan.num_merged - 1
        return self._plan.num_merged if is_merged_pass or self._plan.merged_step is None else 1

    def _train_on_last_micro_batch(self, plan: ReplayPlan) -> None:
        """Give the merged step's last backward pass the weight of all. The others run, since libraries count them."""
        backward = torch.autograd.backward

        @replaces(torch.autograd, "backward")
        def weighted_backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
            step = self._tracker.step
            if step.index != plan.merged_step or current_graph_task_id() != -1:
                backward(tensors, *args, **kwargs)
                return
            weight = plan.num_merged if len(step.backward_passes) == plan.num_merged else 0
            for root in find_tensors(tensors):
                root.register_hook(lambda gradient: gradient * weight)
            backward(tensors, *args, **kwargs)
            if not weight:
                step.random_draws.clear()

    def record_value(self, name: str, kind: ValueKind, outputs: Sequence[Tensor]) -> None:
        """Record the last output of operator `name`. It is kept if the step's gradients turn out to depend on it."""
        if not self._records:
            return
        position = self._next_position(name)
        if self._store(position, kind, outputs[-1:]):
            site = position.site
            if (position.step, site) not in self._site_bits:
                bit = self._tracker.new_dependency_bit(lambda: self._trained_sites.add(site))
                self._site_bits[position.step, site] = bit
            for tensor in outputs:
                self._tracker.storage_state_of(tensor).bits |= self._site_bits[position.step, site]

    def replay_value(self, name: str, kind: ValueKind, tensor: Tensor, from_replay: bool) -> Tensor | None:
        """Return what replaces the result of operator `name`, or None to keep it.

        Args:
            from_replay: Whether the operator's inputs have been replaced already.
        """
        if self._plan is None:
            return None
        position = self._next_position(name)
        values = self._plan.values_at(position)
        if values is None:
            return None
        parts = [arrays[0] for arrays in values]
        is_ragged = len({part.shape[1:] for part in parts}) > 1
        if kind in ("data", "view"):
            if from_replay and (kind == "view" or is_ragged):
                return None  # the script may write through a view, and knows best how to pad
            if from_replay and len(parts[0]) not in self._replayed_sizes:
                return None  # two views that are concatenated, for example, must stay in the script's order
            if _are_equal(parts) and len(parts) > 1 and parts[0].min() != parts[0].max():
                return None  # not samples, but something like `arange`
        merged = _concatenate_to_shape(parts, tuple(tensor.shape))
        is_batch = all(part.ndim and len(part) in self._plan.batch_sizes for part in parts)
        is_batch &= position.site in self._plan.recurring_sites or not _are_equal(parts)
        if merged is None and is_batch and kind != "draw in place" and not from_replay:
            merged = _concatenate(parts, 0)  # the script asks for one rank's batch, and gets the global one
        if merged is None:
            # A value that all ranks share, such as a dataset, is not a batch.
            is_shared = _are_equal(parts) and parts[0].shape == tensor.shape
            return _as_tensor_like(parts[0], tensor) if is_shared and kind != "view" else None
        self._tracker.step.padded |= is_ragged and kind in ("data", "view")
        if not from_replay:
            self._replayed_sizes.add(len(parts[0]))
        elif kind == "data" and (own := local_shard_to_numpy(tensor)) is not None:
            self._tracker.step.rearranged |= not np.allclose(own, merged)
        replayed = _as_tensor_like(merged, tensor)
        self._tracker.storage_state_of(replayed).bits = REPLAYED
        return replayed

    def pass_batch(self, batch: Any, size: int) -> Any:
        """Record a loader's batch of `size` samples, and return it or its replacement."""
        if self._plan is not None and self._plan.copies:
            copies = self._plan.values_at(self._next_position(f"batch of {size}"))
            return batch if copies is None else _unpickle_batch(copies[0][0])
        if self._records and not self._tracker.step.index and torch.is_grad_enabled():
            with suppress(Exception):  # a batch may hold any object
                self._store_arrays(self._next_position(f"batch of {size}"), "batch", [_pickle_batch(batch)])
        tensors = [tensor for tensor in find_tensors(batch) if tensor.dim()]
        if not self.is_active or len({len(tensor) for tensor in tensors}) != 1:
            return batch
        position = self._next_position("batch")
        if self._plan is None:
            self._store(position, "batch", tensors)
            return batch
        values = self._plan.values_at(position)
        if values is None or any(len(arrays) != len(tensors) for arrays in values):
            return batch
        columns = [list(parts) for parts in zip(*values, strict=True)]
        if len(values) > 1 and all(map(_are_equal, columns)):
            return batch  # the ranks load the same batch, and slice it later
        self._replayed_sizes.add(len(columns[0][0]))
        self._tracker.step.rearranged |= size != len(tensors[0])
        replacements = {}
        for tensor, parts in zip(tensors, columns, strict=True):
            self._tracker.step.padded |= len({part.shape[1:] for part in parts}) > 1
            replacements[id(tensor)] = _as_tensor_like(_concatenate(parts, 0), tensor)
            self._tracker.storage_state_of(replacements[id(tensor)]).bits = REPLAYED
        return _replace_tensors(batch, replacements)

    def pass_parts(self, parts: list[Tensor]) -> list[Tensor]:
        """Record the parts of a split tensor, which may be micro-batches, and return them or their replacements."""
        # Between ranks, the parts would not correspond: `x.chunk(world_size)` has only one on one rank.
        if len(parts) > _MAX_VALUES_PER_SITE or (self._plan is not None and self._plan.merged_step is None):
            return parts
        name = f"split {self._next_position('split').ordinal}"  # one line may split both inputs and labels
        results = []
        for part in parts:
            self.record_value(name, "view", [part])
            replayed = self.replay_value(name, "view", part, from_replay=False)
            results.append(part if replayed is None else replayed)
        return results

    def pass_model_input(self, value: Any) -> Any:
        """Record a model's argument, and return it or its replacement. The ranks may have augmented it differently."""
        if not self.is_active or type(value) is not Tensor or not value.dim() or value.requires_grad:
            return value
        if self._tracker.storage_state_of(value).bits & MODEL:
            return value
        self.record_value("input", "data", [value])
        replayed = self.replay_value("input", "data", value, from_replay=True)
        return value if replayed is None else replayed

    def replay_weights(self, parameters: Iterable[tuple[str, Tensor]]) -> None:
        """Overwrite the named parameters of a model that is about to run, unless that was done before."""
        if self._plan is None or not self._plan.weights:
            return
        for name, parameter in parameters:
            parts = self._plan.weights.pop(name, None)
            if parts is None:
                continue
            local = unwrap_local_tensor(parameter)
            shape = tuple(local.shape)
            merged = parts[0] if parts[0].shape == shape else _concatenate_to_shape(parts, shape)
            if merged is not None:
                with without_dispatch_modes(), torch.no_grad():
                    local.copy_(_as_tensor_like(merged, local))

    def write_step(self, step: ScriptStep) -> None:
        """Write the recorded values that `step` trained on."""
        batch_sizes = {batch.shape[0] for batch in step.train_inputs}
        values = {}
        for position in [position for position in self._pending if position.step <= step.index]:
            kind, arrays = self._pending.pop(position)
            self._pending_bytes -= sum(array.nbytes for array in arrays)
            is_used = position.site in self._trained_sites
            if kind == "batch" or (is_used and (kind.startswith("draw") or len(arrays[0]) in batch_sizes)):
                values[position] = arrays
        if values:
            self._writer.write(StepValues(values))

    def _next_position(self, name: str) -> ValuePosition:
        frame = sys._getframe(1)
        step = self._tracker.step
        site = (name, torch.is_grad_enabled(), *user_stack(frame), innermost_model_location(frame))
        key = (step.index, len(step.backward_passes), site)
        self._counts[key] += 1
        return ValuePosition(*key, self._counts[key])

    def _store(self, position: ValuePosition, kind: ValueKind, tensors: Sequence[Tensor]) -> bool:
        size = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
        if position.ordinal > _MAX_VALUES_PER_SITE or size > min(
            _MAX_VALUE_BYTES, _MAX_STEP_BYTES - self._pending_bytes
        ):
            return False
        arrays = [array.copy() for array in map(local_shard_to_numpy, tensors) if array is not None]
        if len(arrays) < len(tensors) or any(tensor.is_complex() for tensor in tensors):
            return False
        return self._store_arrays(position, kind, arrays)

    def _store_arrays(self, position: ValuePosition, kind: ValueKind, arrays: Arrays) -> bool:
        if self._pending_bytes > _MAX_STEP_BYTES:
            return False
        self._pending[position] = kind, arrays
        self._pending_bytes += sum(array.nbytes for array in arrays)
        return True


def _pickle_batch(batch: object) -> NDArray[Any]:
    """Return the bytes of a batch of any type, and of the random states with which the script goes on."""
    with without_dispatch_modes():
        gpu_state = torch.cuda.get_rng_state() if torch.cuda.is_available() else None
        states = random.getstate(), np.random.get_state(), torch.get_rng_state(), gpu_state
        return np.frombuffer(pickle.dumps((batch, states)), np.uint8)


def _unpickle_batch(content: NDArray[Any]) -> Any:
    with without_dispatch_modes():
        batch, (python_state, numpy_state, cpu_state, gpu_state) = pickle.loads(content.tobytes())
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(cpu_state)
        if gpu_state is not None:
            torch.cuda.set_rng_state(gpu_state)
    return batch


def _are_equal(parts: Arrays) -> bool:
    return all(np.array_equal(parts[0], part) for part in parts[1:])


def _concatenate_to_shape(parts: Arrays, shape: tuple[int, ...]) -> NDArray[Any] | None:
    """Concatenate along the dimension that gives `shape`, which is not the first in a sequence-first model."""
    if any(part.ndim != len(shape) for part in parts):
        return None
    for axis in range(len(shape)):
        sizes = [max(part.shape[dim] for part in parts) for dim in range(len(shape))]
        sizes[axis] = sum(part.shape[axis] for part in parts)
        if tuple(sizes) == shape:
            return _concatenate(parts, axis)
    return None


def _concatenate(parts: Arrays, axis: int) -> NDArray[Any]:
    """Concatenate, and pad at the end of the other dimensions, since each batch may be padded to its own length."""
    sizes = np.max([part.shape for part in parts], axis=0)
    padded = []
    for part in parts:
        widths = [(0, 0 if dim == axis else size - part.shape[dim]) for dim, size in enumerate(sizes)]
        if any(after for _, after in widths):
            part = np.pad(part, widths, constant_values=_guess_padding(parts))
        padded.append(part)
    return np.concatenate(padded, axis)


def _guess_padding(parts: Arrays) -> int:
    """Return the ignored label, or the token with which most rows end, or 0."""
    if parts[0].dtype.kind != "i":
        return 0
    if any((part == _IGNORED_LABEL).any() for part in parts):
        return _IGNORED_LABEL
    if all(part.max() <= 1 for part in parts):  # a mask
        return 0
    last_tokens = Counter(int(token) for part in parts for token in part[..., -1].flat)
    token, count = last_tokens.most_common(1)[0]
    return token if count > 1 else 0


def _as_tensor_like(array: NDArray[Any], like: Tensor) -> Tensor:
    with without_dispatch_modes():
        return like.new_empty(array.shape).copy_(torch.from_numpy(np.array(array)))


def _replace_tensors(value: Any, replacements: Mapping[int, Tensor]) -> Any:
    if isinstance(value, MutableMapping):
        for key in list(value):
            value[key] = _replace_tensors(value[key], replacements)
    elif isinstance(value, list | tuple):
        items = [_replace_tensors(item, replacements) for item in value]
        return type(value)(*items) if hasattr(value, "_fields") else type(value)(items)
    return replacements.get(id(value), value)


def _expose_attention_dropout() -> None:
    """Compute attention with dropout from separate operators, since a fused kernel never shows its mask."""
    attention: Callable[..., Tensor] = F.scaled_dot_product_attention

    @replaces(F, "scaled_dot_product_attention")
    def attend(*args: Any, **kwargs: Any) -> Tensor:
        dropout = args[_ATTENTION_DROPOUT_POSITION] if len(args) > _ATTENTION_DROPOUT_POSITION else 0.0
        if not kwargs.get("dropout_p", dropout) or any(type(tensor) is not Tensor for tensor in args[:1]):
            return attention(*args, **kwargs)
        with sdpa_kernel(SDPBackend.MATH):
            return attention(*args, **kwargs)


def _split_batch_norm(count_parts: Callable[[], int]) -> None:
    """Normalize each rank's part of a merged batch with its own statistics."""
    batch_norm: Callable[..., Tensor] = F.batch_norm

    @replaces(F, "batch_norm")
    def normalize_parts(input: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        num_parts = count_parts()
        if len(input) % num_parts or len(input) < 2 * num_parts:
            return batch_norm(input, *args, **kwargs)
        return torch.cat([batch_norm(part, *args, **kwargs) for part in input.chunk(num_parts)])
