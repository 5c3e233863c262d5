"""Multigrid maps between a weight tensor and coarser versions of it, and the parametrization that sums them."""

from __future__ import annotations

import math
from typing import Literal

import torch
from torch import Tensor, nn

ProlongationKind = Literal["path", "grid", "shuffled"]


class OrthonormalUpsampler(nn.Module):
    """An orthonormal 2x upsampling matrix P, of shape `(size, ceil(size / 2))`, that copies each value to two places.

    Args:
        kind: The positions that share a value. "path": neighbors. "grid": vertical neighbors in a square image of even
            side, or for other sizes positions half the size apart. "shuffled": random pairs.
    """

    coarse_index: Tensor
    num_copies: Tensor

    def __init__(self, size: int, kind: ProlongationKind) -> None:
        super().__init__()
        self.coarse_size = -(-size // 2)
        coarse_index = _fine_to_coarse_indices(size, kind)
        self.register_buffer("coarse_index", coarse_index, persistent=False)
        self.register_buffer("num_copies", coarse_index.bincount(), persistent=False)

    def upsample(self, coarse: Tensor, dim: int) -> Tensor:
        """Upsample dimension `dim` of `coarse` to twice its size."""
        return self._normalize(coarse, dim).index_select(dim, self.coarse_index)

    def downsample(self, fine: Tensor, dim: int) -> Tensor:
        """Downsample dimension `dim` of `fine` to half its size, with the transpose of the upsampling matrix."""
        coarse = torch.zeros_like(fine.narrow(dim, 0, self.coarse_size))
        return self._normalize(coarse.index_add(dim, self.coarse_index, fine), dim)

    def _normalize(self, coarse: Tensor, dim: int) -> Tensor:
        if len(self.coarse_index) % 2 == 0:
            return coarse * math.sqrt(0.5)
        return (coarse.movedim(dim, -1) * self.num_copies.to(coarse.dtype).rsqrt()).movedim(-1, dim)


def _fine_to_coarse_indices(size: int, kind: ProlongationKind) -> Tensor:
    positions = torch.arange(size, device="cpu")
    side = math.isqrt(size)
    if kind == "path":
        return positions // 2
    if kind == "shuffled":
        return torch.randperm(size, generator=torch.Generator().manual_seed(size), device="cpu") // 2
    if side * side != size or side % 2:
        return positions % -(-size // 2)
    row = positions // side
    column = positions % side
    return row // 2 * (side // 2) + column // 2 + (column % 2 == 0) * (size // 4)


class MultiResolutionWeight(nn.Module):
    """A `torch.nn.utils.parametrize` parametrization that adds upsampled low-resolution corrections to a weight.

    Each level halves the first two dimensions, the output and input features. The corrections start at zero.

    Attributes:
        corrections: The variables of the levels 1 to `depth`. The original parameter is level 0.
    """

    def __init__(self, weight: Tensor, depth: int, kind: ProlongationKind) -> None:
        super().__init__()
        self.corrections = nn.ParameterList()
        self._maps = list[list[OrthonormalUpsampler]]()
        shape = list(weight.shape)
        for _ in range(depth):
            self._maps.append([OrthonormalUpsampler(size, kind).to(weight.device) for size in shape[:2]])
            shape[:2] = [pair_map.coarse_size for pair_map in self._maps[-1]]
            self.corrections.append(nn.Parameter(weight.new_zeros(shape)))

    def forward(self, original: Tensor) -> Tensor:
        """Return the effective weight, which has the shape of `original`."""
        levels: list[Tensor] = [original, *self.corrections]
        total = levels.pop()
        for level in reversed(range(len(levels))):
            total = levels[level] + self._upsample(total, level)
        return total

    @torch.no_grad()
    def move_between_resolutions(self, original: Tensor, source: int, target: int) -> None:
        """Shift as much as possible of a weight's component at one resolution to an adjacent one, keeping their sum."""
        levels: list[Tensor] = [original, *self.corrections]
        fine = min(source, target)
        moved = self._downsample(levels[fine], fine) if target > source else -levels[source]
        levels[fine + 1].add_(moved)
        levels[fine].sub_(self._upsample(moved, fine))

    def _upsample(self, tensor: Tensor, fine_level: int) -> Tensor:
        for dim, pair_map in reversed(list(enumerate(self._maps[fine_level]))):
            tensor = pair_map.upsample(tensor, dim)
        return tensor

    def _downsample(self, tensor: Tensor, fine_level: int) -> Tensor:
        for dim, pair_map in enumerate(self._maps[fine_level]):
            tensor = pair_map.downsample(tensor, dim)
        return tensor
