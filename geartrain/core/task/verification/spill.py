"""Lets a step that training runs compiled run eagerly, although it then saves more tensors for its backward pass."""

from __future__ import annotations

import sys
import weakref
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn


class _Saved:
    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor.detach()
        self.device = tensor.device


class SavedTensors:
    """Keeps those tensors on their device until its memory runs out."""

    def __init__(self) -> None:
        self._on_device = weakref.WeakSet[_Saved]()

    def following(self) -> AbstractContextManager[Any]:
        """Return the context for the passes. Without a compiler it does nothing, since `torch.func` refuses it."""
        if "torch._inductor.compile_fx" not in sys.modules:
            return nullcontext()
        return torch.autograd.graph.saved_tensors_hooks(self._pack, lambda saved: saved.tensor.to(saved.device))

    def _pack(self, tensor: Tensor) -> _Saved:
        saved = _Saved(tensor)
        if not (tensor.is_cpu or isinstance(tensor, nn.Parameter)):
            self._on_device.add(saved)
        return saved

    def spill(self) -> bool:
        """Move them to the CPU. Return whether there were any."""
        all_saved = list(self._on_device)
        self._on_device.clear()
        for saved in all_saved:
            saved.tensor = saved.tensor.cpu()
        return bool(all_saved)
