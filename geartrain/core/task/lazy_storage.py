"""Runs code on ordinary tensors whose memory is allocated only around the operators that use them.

A model that does not fit on one device can thus be built, analyzed and evaluated without being split.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, UntypedStorage, nn
from torch.overrides import TorchFunctionMode

from geartrain.common.tensor_trees import tensor_storages_in
from geartrain.common.torch_compat import DispatchMode, without_dispatch_modes
from geartrain.common.torch_compat.modules import mutated_arguments
from geartrain.core.task.resident_memory import FreedMemoryCounter, tensors_outside_heap

WeightLoader = Callable[[], Tensor]
"""Returns the full value of a parameter on the CPU. The caller must not modify it."""

MIN_PAGED_BYTES = 2**14
"""Minimum size in bytes of a tensor that may be paged out of memory."""

_MIN_RESIDENT_STORAGES = 4
# Tensor methods that reach memory without an operator. Those in the second set keep a pointer, or write.
_TENSOR_METHODS_READING_RAW_MEMORY = {"tolist", "untyped_storage", "__deepcopy__", "__repr__", "__format__"}
_POINTER_EXPOSING_METHODS = {
    "numpy",
    "data_ptr",
    "storage",
    "apply_",
    "map_",
    "map2_",
    "share_memory_",
    "__array__",
    "__dlpack__",
    "__reduce_ex__",
}


def is_plain_tensor(tensor: Tensor) -> bool:
    """Return whether `tensor` is dense and fully described by its storage, dtype and strides."""
    is_special = tensor.is_nested or tensor.is_quantized or tensor.is_conj() or tensor.is_neg()
    return type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and not is_special


class EvictingStorageManager(DispatchMode):
    """Frees the least recently used storages, and restores each one before an operator uses it.

    Args:
        budget: Bytes that may stay resident. The few most recent storages always do.

    Attributes:
        sources: For each paged storage, a function that returns its contents.
    """

    supports_higher_order_operators = True

    def __init__(self, budget: int = 0) -> None:
        super().__init__()
        self.sources = WeakKeyDictionary[UntypedStorage, Callable[[], UntypedStorage]]()
        self._resident = WeakKeyDictionary[UntypedStorage, int]()  # sizes in bytes, least recently used first
        self._budget = budget
        self._freed = FreedMemoryCounter()
        self._busy = False  # set while paging, whose own accesses to storages must not start more paging

    @contextmanager
    def active(self) -> Iterator[None]:
        """Enable tensor paging in this thread. Live storages are restored on exit, as using a freed one would crash."""
        try:
            with tensors_outside_heap(), _PageInOnRawMemoryAccess(self), self:
                yield
        finally:
            if not all(storage.nbytes() for storage in self.sources):
                gc.collect()  # avoids reloading storages that only reference cycles keep alive
            self.keep_resident(list(self.sources))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.detach.default:
            return func(*args)
        self._busy = True
        try:
            self.keep_resident(arg for arg in args if isinstance(arg, UntypedStorage))
            result = self.run_operator(func, args, kwargs or {})
            self._evict_oldest(keep=_MIN_RESIDENT_STORAGES)
            return result
        finally:
            self._busy = False

    def _evict_oldest(self, keep: int) -> None:
        while len(self._resident) > keep and sum(self._resident.values()) > self._budget:
            self.evict(next(iter(self._resident)))

    def run_operator(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Reload any input tensors that were paged out, then run the operator."""
        self.page_in(tensor_storages_in((args, kwargs)))
        # A storage that is written to no longer matches its source.
        self.keep_resident(tensor_storages_in(mutated_arguments(func, args, kwargs)))
        return func(*args, **kwargs)

    def before_raw_memory_access(self, value: Any, *, escapes: bool = False) -> None:
        """Reload the paged-out tensors in `value` before code reads their memory without an operator, like `tolist`.

        `escapes` means that the code keeps a pointer to the memory, like `numpy`, so these tensors are never paged out
        again.
        """
        if self._busy:
            return
        self._busy = True
        try:
            if escapes:
                self.keep_resident(tensor_storages_in(value))
            else:
                storages = tensor_storages_in(value)
                self.page_in(storages)
                # Otherwise a loop over the storages of all parameters would load the whole model.
                self._evict_oldest(keep=max(len(storages), _MIN_RESIDENT_STORAGES))
        finally:
            self._busy = False

    def paged_out_source(self, tensor: Tensor) -> Callable[[], UntypedStorage] | None:
        """Return what would reload `tensor`, or None if it is in memory. This does not load it."""
        was_busy = self._busy
        self._busy = True
        storage = tensor.untyped_storage()
        self._busy = was_busy
        return None if storage.nbytes() else self.sources.get(storage)

    def page_in(self, storages: Iterable[UntypedStorage]) -> None:
        """Reload those of `storages` that were paged out of memory, and mark all as recently used."""
        for storage in storages:
            if storage not in self.sources:
                continue
            if not storage.nbytes():
                with without_dispatch_modes(), torch.no_grad():
                    contents = self.sources[storage]()
                    storage.resize_(contents.nbytes())
                    storage.copy_(contents)
            self._resident.pop(storage, None)  # moves it to the end
            self._resident[storage] = storage.nbytes()

    def keep_resident(self, storages: Iterable[UntypedStorage]) -> None:
        """Load `storages` into memory and never page them out again."""
        for storage in storages:
            if storage in self.sources:
                self.page_in([storage])
                del self.sources[storage]
                del self._resident[storage]

    def evict(self, storage: UntypedStorage) -> None:
        """Free the memory of `storage`. Its contents are reloaded when an operator next uses it."""
        storage.resize_(0)
        self._freed.add(self._resident.pop(storage))


class _PageInOnRawMemoryAccess(TorchFunctionMode):
    def __init__(self, pager: EvictingStorageManager) -> None:
        self._pager = pager

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        if name in _TENSOR_METHODS_READING_RAW_MEMORY or name in _POINTER_EXPOSING_METHODS:
            self._pager.before_raw_memory_access(args, escapes=name in _POINTER_EXPOSING_METHODS)
        return func(*args, **(kwargs or {}))


class ParameterReplacer:
    """Replaces a model's parameters by name, keeping ties, `requires_grad` and custom attributes.

    Attributes:
        aliases: All names of each parameter, by its first name.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        names_by_id = dict[int, list[str]]()
        for name, parameter in model.named_parameters(remove_duplicate=False):
            names_by_id.setdefault(id(parameter), []).append(name)
        self.aliases = {names[0]: names for names in names_by_id.values()}
        self._attributes = {name: dict(vars(self[name])) for name in self.aliases}

    def __getitem__(self, name: str) -> nn.Parameter:
        return self._model.get_parameter(name)

    def __setitem__(self, name: str, value: Tensor) -> None:
        if isinstance(value, nn.Parameter):
            parameter = value
        else:
            parameter = nn.Parameter(value, self[name].requires_grad)
        vars(parameter).update(self._attributes[name])
        for alias in self.aliases[name]:
            path, _, attribute = alias.rpartition(".")
            setattr(self._model.get_submodule(path), attribute, parameter)


@contextmanager
def lazily_loaded_parameters(
    model: nn.Module,
    loaders: Mapping[str, WeightLoader],
    device: torch.device,
    dtypes: Mapping[str, torch.dtype] | None = None,
    *,
    cache: bool = True,
    may_not_load: Collection[nn.Module] = (),
) -> Iterator[Callable[[Tensor], str | None]]:
    """Give a meta model real parameters on `device` inside the block, loading each one when it is used.

    Args:
        dtypes: Dtypes that differ from the model's, by parameter name.
        cache: On a GPU, keep loaded parameters in up to half of the free memory.
        may_not_load: Modules whose parameters are loaded only by an operator, and not before their forward pass.

    Yields:
        A function that returns the name of a parameter if it is unchanged and not loaded, and otherwise None.
    """
    budget = 0
    if cache and device.type == "cuda":
        free_bytes, _ = torch.cuda.mem_get_info(device)
        budget = free_bytes // 2
    pager = EvictingStorageManager(budget)
    dtypes = dtypes or {}
    parameters = ParameterReplacer(model)
    originals = dict(model.named_parameters())
    with tensors_outside_heap():
        for name, meta in originals.items():
            dtype = dtypes.get(name, meta.dtype)
            parameters[name] = _make_lazily_loaded_tensor(pager, loaders[name], meta.shape, dtype, device)

    sources = {name: pager.paged_out_source(parameters[name]) for name in originals}
    names = {source: name for name, source in sources.items() if source is not None}

    def name_if_absent(tensor: Tensor) -> str | None:
        source = pager.paged_out_source(tensor) if is_plain_tensor(tensor) else None
        if source is None or tensor.shape != originals[names[source]].shape or not tensor.is_contiguous():
            return None
        return names[source]

    def page_in_own(module: nn.Module, args: Any) -> None:
        pager.before_raw_memory_access(list(module.parameters(recurse=False)))  # C++ extensions bypass the dispatcher

    with ExitStack() as stack:
        if pager.sources:
            stack.enter_context(pager.active())
            for module in model.modules():
                if module not in may_not_load:
                    stack.enter_context(module.register_forward_pre_hook(page_in_own))
        try:
            yield name_if_absent
        finally:
            for name, meta in originals.items():
                parameters[name] = meta


def _make_lazily_loaded_tensor(
    pager: EvictingStorageManager, load: WeightLoader, shape: torch.Size, dtype: torch.dtype, device: torch.device
) -> Tensor:
    tensor = torch.empty(shape, dtype=dtype, device=device)
    if tensor.nbytes < MIN_PAGED_BYTES:
        return tensor.copy_(load())
    pager.sources[tensor.untyped_storage()] = partial(_load_storage, load, dtype)
    tensor.untyped_storage().resize_(0)
    return tensor


def _load_storage(load: WeightLoader, dtype: torch.dtype) -> UntypedStorage:
    value = load().to(dtype).contiguous()
    if value.untyped_storage().nbytes() != value.nbytes:  # a view of a larger storage
        value = value.clone()
    return value.untyped_storage()
