"""Gives the members of a round a JSON value and tensors of the main node, or each other's bytes, without pickle."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor


def gather_bytes(own: Tensor, group: dist.ProcessGroup) -> list[Tensor]:
    """Return the bytes of each rank. Raises `RuntimeError` if a member is lost."""
    gathered = []
    for root in range(group.size()):
        length = _broadcast(torch.tensor([len(own)], device="cpu"), [1], torch.int64, group, root)
        gathered.append(_broadcast(own, [int(length)], torch.uint8, group, root))
    return gathered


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


def _broadcast(
    own: Tensor | None, shape: list[int], dtype: torch.dtype, group: dist.ProcessGroup, root: int = 0
) -> Tensor:
    tensor = torch.empty(shape, dtype=dtype, device="cpu")
    if group.rank() == root and own is not None:
        tensor.copy_(own)
    if tensor.numel():
        options = dist.BroadcastOptions()
        options.rootRank = root
        group.broadcast([tensor.view(-1).view(torch.uint8)], options).wait()
    return tensor
