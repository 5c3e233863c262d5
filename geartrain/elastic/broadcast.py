"""Gives the members of a round a JSON value and some tensors of the main node. Nothing is unpickled."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor


def broadcast_from_main(
    value: Any, tensors: Mapping[str, Tensor], group: dist.ProcessGroup
) -> tuple[Any, dict[str, Tensor]]:
    """Return the arguments of the group's first rank. Raises `RuntimeError` if a member is lost."""
    layouts = {name: [str(tensor.dtype).removeprefix("torch."), tensor.shape] for name, tensor in tensors.items()}
    text = torch.frombuffer(bytearray(json.dumps([value, layouts]).encode()), dtype=torch.uint8)
    length = _broadcast(torch.tensor([len(text)], device="cpu"), [1], torch.int64, group)
    value, layouts = json.loads(_broadcast(text, [int(length)], torch.uint8, group).numpy().tobytes())
    return value, {
        name: _broadcast(tensors.get(name), shape, getattr(torch, dtype), group)
        for name, (dtype, shape) in layouts.items()
    }


def _broadcast(own: Tensor | None, shape: list[int], dtype: torch.dtype, group: dist.ProcessGroup) -> Tensor:
    tensor = torch.empty(shape, dtype=dtype, device="cpu")
    if group.rank() == 0 and own is not None:
        tensor.copy_(own)
    if tensor.numel():
        group.broadcast([tensor.view(-1).view(torch.uint8)], dist.BroadcastOptions()).wait()
    return tensor
