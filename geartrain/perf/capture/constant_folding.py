"""Numbers that a model works out from sizes alone, on its way through a step without numbers.

Models make places, masks and lengths with `torch.arange` and the like, and some look at them to decide what to do.
Those numbers are the same in every step, so they are worked out beside the shapes, as long as they are few.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from geartrain.common.torch_compat import without_dispatch
from geartrain.perf.capture.memory_tracker import memory_of, tensors_in, with_tensors

_MOST = 1 << 22
"""Elements of a tensor whose numbers are kept."""


class Constants:
    """Follows operations on the meta device; their arguments are as in `__torch_dispatch__`."""

    def __init__(self) -> None:
        self._kept: dict[StorageWeakRef, Tensor] = {}

    def numbers(self, tensor: Tensor) -> Tensor | None:
        """Those of a tensor, if they are known. They share memory with those of its views."""
        if tensor.device.type != "meta":
            return tensor
        kept = self._kept.get(memory_of(tensor))
        if kept is None or kept.dtype != tensor.dtype:
            return None
        return kept.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())

    def follow(self, func: Any, args: Any, kwargs: Any, out: Any) -> None:
        """Work out the numbers of a result from those of the arguments; forget what is overwritten by others."""
        changes = func._schema.is_mutable
        if not isinstance(out, Tensor) or out.device.type != "meta":
            for tensor in tensors_in((args, kwargs)) if changes else ():
                self._kept.pop(memory_of(tensor), None)
            return
        memory = memory_of(out)
        if memory in self._kept and not changes:
            return  # another view of it
        with without_dispatch():
            known = [self.numbers(tensor) for tensor in tensors_in((args, kwargs))]
            unlike = torch.Tag.nondeterministic_seeded in func.tags or "empty" in func._schema.name
            if unlike or out.numel() > _MOST or any(numbers is None for numbers in known):
                self._kept.pop(memory, None)
                return
            here = {**kwargs, "device": torch.device("cpu")} if kwargs.get("device") is not None else kwargs
            found = func(*with_tensors(args, self._certain), **with_tensors(here, self._certain))
            if not changes:
                self._kept[memory] = torch.empty(0, dtype=found.dtype).set_(found.untyped_storage())

    def _certain(self, tensor: Tensor) -> Tensor:
        numbers = self.numbers(tensor)
        assert numbers is not None, "all are known"
        return numbers
