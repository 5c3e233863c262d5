"""Random projections of tensors. Unlike checksums, they tell how far apart two copies are."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
from torch import Tensor

NUM_PROJECTIONS = 4

_COLUMNS = 1021  # a prime, so that the rows do not line up with those of a weight matrix
_CPU_BLOCK_ROWS = 256  # such a block stays in the cache
_DEVICE_BLOCK_ROWS = 4096  # accelerators need fewer and larger kernels
_NUM_ROW_FACTORS = 65_521


@dataclass(frozen=True)
class Projection:
    """A summary of many numbers.

    Attributes:
        values: Their dot products with fixed random vectors. The difference between the values of two copies is about
            as large as the Euclidean distance between the copies.
        norm: Their Euclidean norm.
        epsilon: The relative rounding error of their coarsest dtype, at least that of float32.
    """

    values: tuple[float, ...]
    norm: float
    epsilon: float

    @property
    def is_finite(self) -> bool:
        return all(math.isfinite(value) for value in (self.norm, *self.values))


@torch.no_grad()
def project(tensors: Iterable[Tensor], count: int = NUM_PROJECTIONS) -> Projection:
    """Project dense tensors of any dtype, on their devices and without copying a whole one.

    The elements are laid out as rows of a matrix. Its rows are summed with random factors, and the resulting vector is
    multiplied by a small random matrix. The result depends only on the values and sizes of the tensors.
    """
    sums: dict[torch.device, Tensor] = {}
    norms = defaultdict[torch.device, list[Tensor]](list)
    epsilon = torch.finfo(torch.float32).eps
    row = 0
    for tensor in tensors:
        if not tensor.numel():
            continue
        if tensor.is_complex():
            tensor = torch.view_as_real(tensor.resolve_conj())
        if tensor.is_floating_point():
            epsilon = max(epsilon, torch.finfo(tensor.dtype).eps)
        device = tensor.device
        if device not in sums:
            sums[device] = torch.zeros(_COLUMNS, dtype=torch.float32, device=device)
        block_rows = _CPU_BLOCK_ROWS if tensor.is_cpu else _DEVICE_BLOCK_ROWS
        for block in tensor.reshape(-1).split(block_rows * _COLUMNS):
            block = block.float()
            norms[device].append(torch.linalg.vector_norm(block))
            if len(block) % _COLUMNS:
                block = torch.nn.functional.pad(block, (0, -len(block) % _COLUMNS))
            rows = block.view(-1, _COLUMNS)
            # Not a matrix product, which TF32 or autocast would round.
            sums[device] += (rows * _row_factors(device)[row : row + len(rows)]).sum(0)
            row = (row + len(rows)) % _NUM_ROW_FACTORS

    total = np.zeros(_COLUMNS)
    norm = 0.0
    with np.errstate(invalid="ignore"):
        for device, column_sums in sums.items():
            on_host = torch.cat([column_sums, torch.stack(norms[device])]).cpu()  # one wait for the device
            total += on_host[:_COLUMNS].numpy()
            norm = math.hypot(norm, *on_host[_COLUMNS:].tolist())
        values = (_column_factors(count) * total).sum(1)
    return Projection(tuple(values.tolist()), norm, epsilon)


@cache
def _row_factors(device: torch.device) -> Tensor:
    """Return a column of factors near 1 or -1. Its beginning is repeated, so that a block can start anywhere."""
    generator = np.random.RandomState(0)  # unlike newer generators, it is the same in every version of NumPy
    factors = generator.uniform(0.5, 1.5, _NUM_ROW_FACTORS) * generator.choice([-1, 1], _NUM_ROW_FACTORS)
    column = np.concatenate([factors, factors[:_DEVICE_BLOCK_ROWS]]).astype(np.float32)[:, None]
    return torch.from_numpy(column).to(device)


@cache
def _column_factors(count: int) -> np.ndarray:
    return np.random.RandomState(1).standard_normal((count, _COLUMNS))
