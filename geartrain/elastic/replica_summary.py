"""Summarizes the weights that should be equal on all nodes, at a cost that does not grow with the model."""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence

import torch
from torch import Tensor

from geartrain.common.job_record import ReplicaSummary
from geartrain.core.model.projection import project

VALUES_PER_STEP = 2**22


@torch.no_grad()
def summarize_replica(tensors: Sequence[Tensor], round_name: str, num_steps: int) -> ReplicaSummary:
    """Project the tensors, or if they are too large for a round of `num_steps`, a slice of each that the round draws.

    A difference that is spread over a tensor shows at once. One in a single value shows once its slice is drawn.
    """
    num_values = sum(tensor.numel() for tensor in tensors)
    num_slices = max(1, math.ceil(num_values / (VALUES_PER_STEP * num_steps)))
    index = zlib.crc32(round_name.encode()) % num_slices
    slices = []
    for tensor in tensors:
        start = tensor.numel() * index // num_slices
        stop = tensor.numel() * (index + 1) // num_slices
        slices.append(tensor.reshape(-1)[start:stop])
    if num_values <= VALUES_PER_STEP * num_slices:
        slices = _concatenate_by_dtype(slices)  # which saves several kernels for each tensor
    projection = project(slices)
    return ReplicaSummary(projections=projection.values, norm=projection.norm, epsilon=projection.epsilon)


def _concatenate_by_dtype(tensors: Sequence[Tensor]) -> list[Tensor]:
    groups: dict[torch.dtype, list[Tensor]] = {}
    for tensor in tensors:
        groups.setdefault(tensor.dtype, []).append(tensor.to(tensors[0].device))
    return [torch.cat(group) for group in groups.values()]
