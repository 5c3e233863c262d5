"""Builds a meta model whose parameters can be recomputed one at a time, with the values of an ordinary build.

The model function runs normally, so it draws the same random numbers and may inspect values. Each large tensor is freed
soon after it is written; only the operators and generator states that produced it are kept. Tensors that no operator
produced, such as memory-mapped files, are referenced. Checksums confirm every recomputed value.
"""

from __future__ import annotations

import copy
import os
import warnings
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, UntypedStorage, nn

from geartrain.common.errors import StrategyError
from geartrain.common.tensor_trees import tensor_storages_in, tensors_in
from geartrain.common.torch_compat.autograd_dispatch import without_dispatch_modes
from geartrain.common.torch_compat.modules import has_gradient_hooks, mutated_arguments
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.task.lazy_storage import (
    MIN_PAGED_BYTES,
    EvictingStorageManager,
    ParameterReplacer,
    WeightLoader,
    is_plain_tensor,
)
from geartrain.core.task.resident_memory import may_be_mapped, read_only_safetensors, release_mapped_pages

_OVERWRITING_OPS = {"uniform_", "normal_", "fill_", "zero_", "copy_"}
_MAX_REPLAYED_OP_CHAIN_LENGTH = 48
"""Longest operator chain replayed to recompute an initial weight. Tensors with longer ones stay in memory."""


class DeferredInitModel:
    """A model built with meta parameters and real buffers, whose parameters can be materialized one at a time.

    Args:
        build: Returns a new model with the same weights on every call.

    Attributes:
        model: The model.
        loaders: Loader of each parameter, by name.
        checksum: CRC-32 that identifies the initial parameters and buffers.
        shared_memory: The result of `find_shared_memory` before the parameters were replaced.
    """

    def __init__(self, build: Callable[[], nn.Module]) -> None:
        self._build = build
        self._eager_weights: dict[str, nn.Parameter] | None = None
        recorder = _InitOpRecorder()
        with _single_threaded_pretrained_loading(), read_only_safetensors(), recorder.active():
            self._replace_parameters_with_loaders(build(), recorder)
        if recorder.mismatches:  # some tensor was already recomputed wrongly during the build
            recorder = _InitOpRecorder()
            self._replace_parameters_with_loaders(self._build_eagerly(), recorder)
        self._mismatches = recorder.mismatches

    def _replace_parameters_with_loaders(self, model: nn.Module, recorder: _InitOpRecorder) -> None:
        self.model = model
        parameters = ParameterReplacer(model)
        self.loaders: dict[str, WeightLoader] = {}
        # A large buffer may be paged out, and its checksum bypasses the operators that would reload it.
        recorder.before_raw_memory_access(list(model.buffers()), escapes=True)
        with recorder.paused():
            self.shared_memory = find_shared_memory(model)
            checksums = [_value_checksum(buffer) for buffer in model.buffers() if is_plain_tensor(buffer)]
            for name in parameters.aliases:
                parameter = parameters[name]
                _check_parameter_shardable(name, parameter)
                value = recorder.lazy_tensor_reference(parameter)
                if isinstance(value, _LazyTensorReference):
                    recorder.record_checksum(parameter.untyped_storage())
                    checksums.append(value.source.checksum or "")
                else:
                    checksums.append(_value_checksum(value))
                self.loaders[name] = partial(self._load_parameter, name, value)
                parameters[name] = torch.empty(parameter.shape, dtype=parameter.dtype, device="meta")
        self.checksum = zlib.crc32(repr(checksums).encode())

    def _load_parameter(self, name: str, value: Tensor | _LazyTensorReference) -> Tensor:
        if self._eager_weights is None:
            if isinstance(value, _LazyTensorReference):
                value = value.view_of_storage(value.source())  # adds to the mismatches if the checksum differs
            elif may_be_mapped(value):
                mapped = value
                value = mapped.clone()
                release_mapped_pages(mapped)
            if not self._mismatches:
                return value
            self._eager_weights = dict(self._build_eagerly().named_parameters())
        return self._eager_weights[name].detach()

    def _build_eagerly(self) -> nn.Module:
        warnings.warn(
            "the model function overwrites tensors that its weights were computed from, so every rank builds the "
            "whole model in host memory",
            stacklevel=2,
        )
        return self._build()

    def with_model(self, model: nn.Module) -> DeferredInitModel:
        """Return the same loaders for a copy of the meta model, which is faster than another build."""
        other = copy.copy(self)
        other.model = model
        return other

    def free_recorded_init(self) -> None:
        """Free the recorded initialization and cached weights once no more parameters need to be loaded."""
        self.loaders = {}
        self._eager_weights = None


def find_shared_memory(model: nn.Module) -> list[tuple[str, str]]:
    """Return the pairs of distinct parameters that are the same memory, as after `a.data = b.data`, by name."""
    first_names: dict[object, str] = {}
    pairs = []
    for name, parameter in model.named_parameters():
        if not is_plain_tensor(parameter) or parameter.is_meta:
            continue
        geometry = (parameter.storage_offset(), parameter.shape, parameter.stride())
        first = first_names.setdefault((parameter.untyped_storage(), parameter.dtype, geometry), name)
        if first != name:
            pairs.append((first, name))
    return pairs


def reject_gradient_hooks(name: str, parameter: nn.Parameter) -> None:
    """Raise `StrategyError` if `parameter` has a gradient hook. The copies that backward runs on would lack it."""
    if has_gradient_hooks(parameter):
        raise StrategyError(f"the parameter {name} has a gradient hook, which sharding would drop.\n  use ddp")


def _check_parameter_shardable(name: str, parameter: nn.Parameter) -> None:
    reject_gradient_hooks(name, parameter)
    if not is_plain_tensor(parameter) or parameter.is_meta:
        raise StrategyError(
            f"the parameter {name} is not an initialized dense tensor, so it cannot be sharded.\n"
            "  return an ordinary model from the model function; its weights are never all in memory at once"
        )


@contextmanager
def _single_threaded_pretrained_loading() -> Iterator[None]:
    """Make Hugging Face's `from_pretrained` load weights in this thread, since other threads' ops are not recorded."""
    name = "HF_DEACTIVATE_ASYNC_LOAD"
    was_set = name in os.environ
    os.environ.setdefault(name, "1")
    try:
        yield
    finally:
        if not was_set:
            os.environ.pop(name, None)


def _storage_checksum(storage: UntypedStorage) -> str:
    with without_dispatch_modes():  # it is no part of the initialization that is recorded and timed
        return tensor_checksum(torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage))


def _value_checksum(tensor: Tensor) -> str:
    on_host = tensor.cpu()
    with without_dispatch_modes():
        checksum = tensor_checksum(on_host)
    release_mapped_pages(on_host)
    return checksum


@dataclass(frozen=True)
class _LazyTensorReference:
    """Describes a tensor without holding its memory: its dtype, geometry and the op that recomputes its storage."""

    source: _RecordedInitOp
    dtype: torch.dtype
    geometry: tuple[Any, ...]

    def view_of_storage(self, storage: UntypedStorage) -> Tensor:
        return torch.empty(0, dtype=self.dtype, device="cpu").set_(storage, *self.geometry)


def _map_arguments(value: Any, kind: type, function: Callable[[Any], Any]) -> Any:
    """Apply `function` to the objects of type `kind` in nested arguments. Tuples become lists."""
    if isinstance(value, dict):
        return {key: _map_arguments(item, kind, function) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_map_arguments(item, kind, function) for item in value]
    if isinstance(value, kind):
        return function(value)
    return value


def _find_arguments(value: Any, kind: type) -> list[Any]:
    found: list[Any] = []
    _map_arguments(value, kind, found.append)
    return found


class _RecordedInitOp:
    """A recorded operator call that initialized a tensor storage. Calling it recomputes the contents.

    Args:
        arguments: `(args, kwargs)`, with a `_LazyTensorReference` for each paged tensor.
        mismatches: Receives the operator's name if a recomputed value is wrong.
        in_place: Whether the operator writes to its first argument.

    Attributes:
        depth: The length of the longest chain of operators that ends in this one.
        checksum, nbytes: The checksum and the size of the storage that it produced.
    """

    def __init__(self, func: Any, arguments: Any, mismatches: list[str], *, in_place: bool = False) -> None:
        self._func = func
        self._arguments = arguments
        self._mismatches = mismatches
        self._in_place = in_place
        self._default_dtype = torch.get_default_dtype()
        self._rng = None
        if torch.Tag.nondeterministic_seeded in func.tags:
            generators = _find_arguments(arguments, torch.Generator)
            generator = generators[-1] if generators else torch.default_generator
            self._rng = generator, generator.get_state()
        inputs = _find_arguments(arguments, _LazyTensorReference)
        self.depth: int = 1 + max((view.source.depth for view in inputs), default=0)
        self.checksum: str | None = None
        self.nbytes = 0

    def __call__(self) -> UntypedStorage:
        storage = self._replay({})
        if _storage_checksum(storage) != self.checksum:
            self._mismatches.append(str(self._func))
        return storage

    def _replay(self, done: dict[_RecordedInitOp, UntypedStorage]) -> UntypedStorage:
        """Run the operators behind the inputs, and then this one. `done` holds the results so far."""
        if self in done:
            return done[self]

        def recompute(view: _LazyTensorReference) -> Tensor:
            return view.view_of_storage(view.source._replay(done))

        args, kwargs = _map_arguments(self._arguments, _LazyTensorReference, recompute)
        if self._in_place:  # write to a copy, because another operator may need the earlier value
            recorded_args, _ = self._arguments
            args[0] = recorded_args[0].view_of_storage(args[0].untyped_storage().clone())
        with ExitStack() as restore:
            restore.callback(torch.set_default_dtype, torch.get_default_dtype())
            torch.set_default_dtype(self._default_dtype)
            if self._rng is not None:
                generator, state = self._rng
                restore.callback(generator.set_state, generator.get_state())
                generator.set_state(state)
            done[self] = _run_op_zeroing_uninitialized_memory(self._func, args, kwargs).untyped_storage()
        return done[self]


def _run_op_zeroing_uninitialized_memory(func: Any, args: Any, kwargs: Any) -> Any:
    """Run an operator, zeroing the memory that `empty` and its variants leave undefined, so that checksums repeat."""
    result = func(*args, **kwargs)
    if "empty" in func.__name__ and not result.is_meta:
        result.zero_()
    for tensor in tensors_in((args, kwargs)):
        release_mapped_pages(tensor)
    return result


class _InitOpRecorder(EvictingStorageManager):
    """Records the operators that initialize a model, so that large CPU tensors can be freed and later recomputed."""

    def __init__(self) -> None:
        super().__init__()
        self.mismatches: list[str] = []
        self._recording = True

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Suspend the recording of operators. Accessing the storage of a freed tensor then does not recompute it."""
        self._recording = False
        yield
        self._recording = True

    def before_raw_memory_access(self, value: Any, *, escapes: bool = False) -> None:
        if self._recording or escapes:
            super().before_raw_memory_access(value, escapes=escapes)

    def lazy_tensor_reference(self, tensor: Tensor) -> Tensor | _LazyTensorReference:
        """Return a recipe for recomputing `tensor`, so that its memory can be freed, or its value if there is none."""
        source = self.sources.get(tensor.untyped_storage())
        if isinstance(source, _RecordedInitOp):
            return _LazyTensorReference(source, tensor.dtype, (tensor.storage_offset(), tensor.shape, tensor.stride()))
        # A large tensor is referenced to save memory. If it is overwritten later, the checksum reveals that.
        if tensor.nbytes < MIN_PAGED_BYTES:
            return tensor.detach().clone()
        return tensor.detach()

    def run_operator(self, func: Any, args: Any, kwargs: Any) -> Any:
        mutated = mutated_arguments(func, args, kwargs)
        if not (self._recording and self._is_replayable(func, args, kwargs, mutated)):
            return super().run_operator(func, args, kwargs)
        inputs = tensor_storages_in((args, kwargs))
        if mutated and func.overloadpacket.__name__ in _OVERWRITING_OPS and inputs.count(inputs[0]) == 1:
            self._drop_recorded_ops_before_overwrite(args[0])
        self.page_in(inputs)
        arguments = _map_arguments((args, kwargs), Tensor, self.lazy_tensor_reference)
        op = _RecordedInitOp(func, arguments, self.mismatches, in_place=bool(mutated))
        result = _run_op_zeroing_uninitialized_memory(func, args, kwargs)
        is_pageable = isinstance(result, Tensor) and result.is_cpu and is_plain_tensor(result)
        if not is_pageable or op.depth > _MAX_REPLAYED_OP_CHAIN_LENGTH:
            self.keep_resident(tensor_storages_in(mutated))
            return result
        storage = result.untyped_storage()
        is_new_and_large = storage not in inputs and storage.nbytes() >= MIN_PAGED_BYTES
        if mutated or (is_new_and_large and storage.resizable()):
            self.sources[storage] = op
            op.nbytes = storage.nbytes()
            self.page_in([storage])
        return result

    def _is_replayable(self, func: Any, args: Any, kwargs: Any, mutated: list[Any]) -> bool:
        if getattr(func, "is_view", True) or torch.Tag.inplace_view in func.tags:
            return False
        if not all(tensor.is_cpu and is_plain_tensor(tensor) for tensor in tensors_in((args, kwargs))):
            return False
        if not mutated:
            return True
        writes_only_first = len(mutated) == 1 and isinstance(mutated[0], Tensor) and mutated[0] is args[0]
        return writes_only_first and args[0].untyped_storage() in self.sources

    def _drop_recorded_ops_before_overwrite(self, tensor: Tensor) -> None:
        """Forget how `tensor` was computed if its whole storage is about to be overwritten, to shorten the replay."""
        storage = tensor.untyped_storage()
        source = self.sources[storage]
        if isinstance(source, _RecordedInitOp) and tensor.is_contiguous() and tensor.nbytes == source.nbytes:
            arguments = [[tensor.nbytes]], {"dtype": torch.uint8, "device": tensor.device}
            self.sources[storage] = _RecordedInitOp(torch.ops.aten.zeros.default, arguments, self.mismatches)
            if not storage.nbytes():
                storage.resize_(tensor.nbytes)

    def record_checksum(self, storage: UntypedStorage) -> None:
        """Save the checksum of a storage that is still in memory, to verify its recomputed contents later."""
        source = self.sources[storage]
        if isinstance(source, _RecordedInitOp) and storage.nbytes():
            source.checksum = _storage_checksum(storage)

    def evict(self, storage: UntypedStorage) -> None:
        self.record_checksum(storage)
        super().evict(storage)
