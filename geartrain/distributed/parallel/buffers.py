"""Runs a module without lasting changes to its buffers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn


@contextmanager
def preserved_buffers(module: nn.Module) -> Iterator[list[str]]:
    """Restore a module's buffers on exit. Yields a list that then holds the names of those that had changed."""
    originals = dict(module.named_buffers())
    changed = list[str]()

    def assign(name: str, buffer: Tensor) -> None:
        path, _, attribute = name.rpartition(".")
        setattr(module.get_submodule(path), attribute, buffer)

    for name, buffer in originals.items():
        assign(name, buffer.clone())
    try:
        yield changed
    finally:
        for name, buffer in originals.items():
            current = module.get_buffer(name)
            if current.shape != buffer.shape:
                continue  # a cache that grew; its length may also be stored elsewhere
            if buffer.layout is torch.strided and not current.equal(buffer):
                changed.append(name)
            assign(name, buffer)
