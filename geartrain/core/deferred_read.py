"""`DeferredRead`, which brings a value from a GPU to the host without making the host wait."""

from __future__ import annotations

import torch
from torch import Tensor


class DeferredRead:
    """A copy of a scalar CUDA tensor, as it is when the current stream gets to this point."""

    def __init__(self, scalar: Tensor) -> None:
        self._host = scalar.detach().to("cpu", non_blocking=True)  # PyTorch pins the new tensor
        self._copied = torch.cuda.Event()
        self._copied.record()

    def __float__(self) -> float:
        """Wait for the copy, but not for any work that was launched after it."""
        self._copied.synchronize()
        return float(self._host.item())
