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
        self.coarse_size = math.ceil(size / 2)
        coarse_index = _fine_to_coarse_indices(size, kind)
        self.register_buffer("coarse_index", coarse_index, persistent=False)
        self.register_buffer("num_copies", coarse_index.bincount(), persistent=False)

    def upsample(self, coarse: Tensor, dim: int) -> Tensor:
        """Upsample dimension `dim` of `coarse` to twice its size."""
        return self._normalize(coarse, dim).index_select(dim, self.coarse_index)

    def _normalize(self, coarse: Tensor, dim: int) -> Tensor:
        """Divide each value by the square root of its number of copies, which gives the columns of P unit length."""
        if len(self.coarse_index) % 2 == 0:
            return coarse * math.sqrt(0.5)
        # With an odd size, one coarse value has a single copy.
        scale = self.num_copies.to(coarse.dtype).rsqrt()
        return (coarse.movedim(dim, -1) * scale).movedim(-1, dim)


def _fine_to_coarse_indices(size: int, kind: ProlongationKind) -> Tensor:
    """Return the index of the coarse value that each of `size` fine positions copies."""
    positions = torch.arange(size, device="cpu")
    if kind == "path":
        return positions // 2
    if kind == "shuffled":
        # The seed is fixed, so that all ranks and resumed runs pair the same positions.
        generator = torch.Generator().manual_seed(size)
        return torch.randperm(size, generator=generator, device="cpu") // 2

    side = math.isqrt(size)
    is_even_square = side * side == size and side % 2 == 0
    if not is_even_square:
        return positions % math.ceil(size / 2)
    # The odd and the even columns form two images of half the side, stored one after the other. Their size is no
    # square, so the next level pairs positions half the size apart, which are the horizontal neighbors.
    row = positions // side
    column = positions % side
    position_in_image = row // 2 * (side // 2) + column // 2
    image_start = torch.where(column % 2 == 0, size // 4, 0)
    return image_start + position_in_image


class MultiResolutionWeight(nn.Module):
    """A `torch.nn.utils.parametrize` parametrization that adds upsampled low-resolution corrections to a weight.

    Each level halves the first two dimensions, the output and input features. The corrections start at zero.

    Attributes:
        corrections: The variables of the levels 1 to `depth`. The original parameter is level 0.
    """

    def __init__(self, weight: Tensor, depth: int, kind: ProlongationKind) -> None:
        super().__init__()
        self.corrections = nn.ParameterList()
        # For each level, one upsampler per coarsened dimension. A plain list keeps them out of the model's buffers.
        self._upsamplers: list[list[OrthonormalUpsampler]] = []
        shape = list(weight.shape)
        for _ in range(depth):
            upsamplers = [OrthonormalUpsampler(size, kind).to(weight.device) for size in shape[:2]]
            self._upsamplers.append(upsamplers)
            shape[:2] = [upsampler.coarse_size for upsampler in upsamplers]
            self.corrections.append(nn.Parameter(weight.new_zeros(shape)))

    @torch.no_grad()
    def randomize_corrections(self, generator: torch.Generator) -> None:
        """Give the corrections Glorot's normal initialization, from a CPU generator. Those of a bias stay zero."""
        for correction in self.corrections:
            if correction.dim() >= 2:
                values = torch.empty(correction.shape, device="cpu")
                correction.copy_(nn.init.xavier_normal_(values, generator=generator))

    def forward(self, original: Tensor) -> Tensor:
        """Return the effective weight, which has the shape of `original`."""
        levels: list[Tensor] = [original, *self.corrections]
        # V0 + P (V1 + P (V2 + ...)): starting from the coarsest level needs only one upsampling per level.
        total = levels.pop()
        for level in reversed(range(len(levels))):
            total = levels[level] + self._upsample(total, level)
        return total

    def _upsample(self, tensor: Tensor, fine_level: int) -> Tensor:
        upsamplers = self._upsamplers[fine_level]
        for dim in reversed(range(len(upsamplers))):
            tensor = upsamplers[dim].upsample(tensor, dim)
        return tensor
