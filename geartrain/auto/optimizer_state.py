"""Merges the optimizer states of replicas that have taken local steps.

Replicas that exchange only gradients stay equal only if their optimizers are equal too.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from geartrain.common.typed_json import dump_tagged_json, load_tagged_json
from geartrain.core.membership import Members
from geartrain.strategies.local.fragment import inner_state_dict

_MOMENTS = ("momentum_buffer", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "square_avg", "grad_avg", "sum")
"""The names that SGD, Muon, Adam, RMSprop and Adagrad give to their running sums and means."""

_CHUNK_ELEMENTS = 2**22  # bounds the device memory of a transfer
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}


@torch.no_grad()
def merged_optimizer_state(optimizer: Optimizer, members: Members, device: torch.device) -> dict[str, Any]:
    """Return an `inner_state_dict` that is equal on all members, on the CPU. The optimizer is not changed.

    The moments of the common optimizers are averaged. Anything else, such as step counts, quantized moments or the
    state of an unknown optimizer, comes from the first of the members that have the most state.

    Raises:
        RuntimeError: If a member is lost.
    """
    collectives = _HostCollectives(members.group, torch.device("cpu") if members.mixes_devices else device)
    own = inner_state_dict(optimizer)
    counts = torch.zeros(members.group.size(), device="cpu")
    counts[members.group.rank()] = sum(len(state) for state in own["states"])
    collectives.all_reduce(counts)
    source = int(counts.argmax())
    merged, tensors = _broadcast_structure(own, source, collectives)

    moments = []
    own_moments = []
    for state, own_state in zip(merged["states"], own["states"], strict=True):
        if not state.keys() <= {"step", *_MOMENTS}:  # other entries may give the moments another scale or basis
            continue
        for name, value in state.items():
            if name in _MOMENTS and isinstance(value, Tensor) and value.is_floating_point():
                moments.append(value)
                own_moments.append(own_state.get(name))
    _average(moments, own_moments, collectives)

    averaged = {id(moment) for moment in moments}
    _broadcast_values([tensor for tensor in tensors if id(tensor) not in averaged], source, collectives)
    return merged


class _HostCollectives:
    """Runs collectives on flat CPU tensors, through the device whose tensors the group takes."""

    def __init__(self, group: dist.ProcessGroup, device: torch.device) -> None:
        self._group = group
        self._device = device
        self.rank = group.rank()

    def all_reduce(self, flat: Tensor) -> None:
        for chunk in flat.split(_CHUNK_ELEMENTS):
            staged = chunk.to(self._device)
            dist.all_reduce(staged, group=self._group)
            chunk.copy_(staged)

    def broadcast(self, flat: Tensor, source: int) -> None:
        for chunk in flat.split(_CHUNK_ELEMENTS):
            staged = chunk.to(self._device)
            dist.broadcast(staged, group=self._group, group_src=source)
            chunk.copy_(staged)


def _broadcast_structure(
    own: dict[str, Any], source: int, collectives: _HostCollectives
) -> tuple[dict[str, Any], list[Tensor]]:
    """Return the state of `source` with new tensors, and a list of these. Only `source` has their values."""
    own_tensors: list[Tensor] = []

    def describe(value: Tensor | np.generic) -> dict[str, Any]:
        if isinstance(value, np.generic):
            return {"$number": value.item()}
        own_tensors.append(value)
        return {"$tensor": [str(value.dtype), list(value.shape)]}

    text = torch.frombuffer(bytearray(dump_tagged_json(own, describe)), dtype=torch.uint8)
    length = torch.tensor([len(text)], device="cpu")
    collectives.broadcast(length, source)
    if collectives.rank != source:
        text = torch.empty(int(length), dtype=torch.uint8, device="cpu")
    collectives.broadcast(text, source)

    tensors: list[Tensor] = []

    def allocate(description: list[Any]) -> Tensor:
        dtype, shape = description
        tensors.append(torch.zeros(shape, dtype=_DTYPES[dtype], device="cpu"))
        return tensors[-1]

    state = load_tagged_json(text.numpy().tobytes(), {"$tensor": allocate, "$number": lambda number: number})
    if collectives.rank == source:
        for tensor, values in zip(tensors, own_tensors, strict=True):
            tensor.copy_(values.to_dense())
    return state, tensors


def _average(means: Sequence[Tensor], own_values: Sequence[Tensor | None], collectives: _HostCollectives) -> None:
    """Fill each of `means` with the mean over the members that have a finite value for it."""
    if not means:
        return
    sizes = [len(means), *(mean.numel() for mean in means)]
    flat = torch.zeros(sum(sizes), dtype=torch.float32, device="cpu")
    counts, *sums = flat.split(sizes)
    for index, value in enumerate(own_values):
        if value is None:
            continue
        values = value.cpu().to_dense().reshape(-1)
        if values.isfinite().all():
            counts[index] = 1
            sums[index].copy_(values)
    collectives.all_reduce(flat)
    for mean, total, count in zip(means, sums, counts.tolist(), strict=True):
        mean.copy_(total.div_(max(1, count)).view_as(mean))


def _broadcast_values(tensors: Sequence[Tensor], source: int, collectives: _HostCollectives) -> None:
    views = [tensor.view(-1).view(torch.uint8) for tensor in tensors if tensor.numel()]
    if not views:
        return
    flat = torch.cat(views)
    collectives.broadcast(flat, source)
    for view, received in zip(views, flat.split([len(view) for view in views]), strict=True):
        view.copy_(received)
