"""Finds out whether a model uses the `num_items_in_batch` that the `Trainer` gives it. Many only accept it."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from geartrain.common.torch_compat import tree_map


class WatchedItems(Tensor):
    """A count that notes whether anything has read it. What is computed from it is a plain tensor."""

    count: Tensor
    is_read: bool

    @classmethod
    def of(cls, count: Tensor) -> WatchedItems:
        """Return one that has not been read."""
        watched = count.as_subclass(cls)
        watched.count = count
        watched.is_read = False
        return watched

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        def read(value: Any) -> Any:
            if not isinstance(value, cls):
                return value
            value.is_read = True
            return value.count

        args, kwargs = tree_map(read, (args, kwargs or {}))
        return function(*args, **kwargs)
