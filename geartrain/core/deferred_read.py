"""`DeferredRead`, which brings a value from a GPU to the host without making the host wait."""

from __future__ import annotations

from typing import SupportsFloat

import torch
from torch import Tensor


class DeferredRead:
    """A copy of a small CUDA tensor, as it is when the current stream gets to this point."""

    def __init__(self, tensor: Tensor) -> None:
        self._host = tensor.detach().to("cpu", non_blocking=True)  # PyTorch pins the new tensor
        self._copied = torch.cuda.current_stream(tensor.device).record_event()

    def __float__(self) -> float:
        """Wait for the copy of a scalar, but not for any work that was launched after it."""
        self._copied.synchronize()
        return float(self._host.item())

    def tolist(self) -> list[float]:
        """The same for a vector."""
        self._copied.synchronize()
        return self._host.tolist()


def read_later(value: Tensor | SupportsFloat) -> SupportsFloat:
    """Start to read a scalar that may be on a GPU. Once the host has waited for any later work, `float` is free."""
    return DeferredRead(value) if isinstance(value, Tensor) and value.is_cuda else value
