"""Hooks into the private iterator classes behind every `DataLoader`, including subclasses such as torchdata's."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from torch.utils.data._utils.fetch import _IterableDatasetFetcher, _MapDatasetFetcher
from torch.utils.data.dataloader import _BaseDataLoaderIter

from geartrain.common.torch_compat.compiler import disable_compile

MethodWrapper = Callable[[Any, Callable[[], Any]], Any]
"""Runs instead of a method. It receives the instance, and a function that makes the original call."""


def wrap_loader_next(wrapper: MethodWrapper) -> None:
    """Wrap `next(iterator)` of all data loaders in this process."""
    _wrap_method(_BaseDataLoaderIter, "__next__", wrapper)


def wrapped_method_caller_frame() -> FrameType:
    """Return the frame that called the wrapped method. Call this directly from the `MethodWrapper` installed last."""
    return sys._getframe(3)  # above this function, the wrapper and the patched method


def wrap_batch_fetch(wrapper: MethodWrapper) -> None:
    """Wrap the loading and collation of a batch. The instance has the loader's `dataset` and `collate_fn`."""
    for fetcher in (_MapDatasetFetcher, _IterableDatasetFetcher):
        _wrap_method(fetcher, "fetch", wrapper)


def observe_loader_epochs(on_start: Callable[[Any, Any], None], on_indices: Callable[[Any, Any], None]) -> None:
    """Call `on_start(iterator, loader)` before each pass over a loader, and `on_indices(iterator, indices)` per batch.

    `on_start` may be called twice in a row.
    """

    def notify_start(method: Callable[..., None]) -> Callable[..., None]:
        def start(iterator: Any, loader: Any, *args: Any, **kwargs: Any) -> None:
            on_start(iterator, loader)
            method(iterator, loader, *args, **kwargs)

        return start

    def notify_indices(iterator: Any, next_index: Callable[[], Any]) -> Any:
        indices = next_index()
        on_indices(iterator, indices)
        return indices

    for name in ("__init__", "_reset"):
        setattr(_BaseDataLoaderIter, name, notify_start(getattr(_BaseDataLoaderIter, name)))
    _wrap_method(_BaseDataLoaderIter, "_next_index", notify_indices)


def observe_multiprocess_loaders(
    wrap_collate_fn: Callable[[Any], Any], on_epoch_start: Callable[[Any, Any, bool], None]
) -> None:
    """Observe all data loaders that have worker processes.

    Args:
        wrap_collate_fn: Returns the `collate_fn` to send to the workers. The loader itself is not modified.
        on_epoch_start: Called with the iterator, its loader, and whether the workers were just started.
    """
    iterator_class: Any = _BaseDataLoaderIter
    original_init = iterator_class.__init__
    original_reset = iterator_class._reset

    def init(iterator: Any, loader: Any) -> None:
        original_init(iterator, loader)
        if loader.num_workers:
            iterator._collate_fn = wrap_collate_fn(iterator._collate_fn)

    def reset(iterator: Any, loader: Any, first_iter: bool = False) -> None:
        original_reset(iterator, loader, first_iter)
        if loader.num_workers:
            on_epoch_start(iterator, loader, first_iter)

    iterator_class.__init__ = init
    iterator_class._reset = reset


def _wrap_method(owner: type, name: str, wrapper: MethodWrapper) -> None:
    original = getattr(owner, name)

    @disable_compile
    @functools.wraps(original)
    def method(instance: Any, *args: Any) -> Any:
        return wrapper(instance, functools.partial(original, instance, *args))

    setattr(owner, name, method)
