"""CPU kernels of the block-wise codecs. They give the same bytes and values as the general code in `blockwise.py`.

On a CPU, most of that code's time goes into temporaries of the size of the bucket, and into reductions over two or four
codes. These kernels work on chunks that stay in the cache, and pack codes with integer arithmetic on whole words.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable

import torch
from torch import Tensor

from geartrain.comm.codecs.base import Payload, split_into_blocks
from geartrain.common.compute_accounting import op_time_accumulator

CHUNK_NUMEL = 2**17
"""The values that each thread processes at a time."""

_TINY = torch.finfo(torch.float32).tiny
_ROUNDING_OFFSET = 1.5 * 2**23
"""Adding this to a small float32 rounds it to an integer, which is then in the lowest bits of the sum."""


def supports(tensor: Tensor) -> bool:
    """Return whether the kernels apply. In a simulation, a CPU tensor stands for one on the simulated device."""
    return tensor.is_cpu and op_time_accumulator() is None and sys.byteorder == "little"


def encode(x: Tensor, bits: int, block_size: int, quantize: Callable[[Tensor, Tensor, Tensor], None]) -> Payload:
    """Return the scales and packed codes of the 1-D tensor `x`.

    Args:
        quantize: Takes float32 values of shape `(blocks, block_size)`, and fills their scales, of shape `(blocks, 1)`,
            and their uint8 codes.
    """
    num_blocks = math.ceil(len(x) / block_size)
    scales = x.new_empty(num_blocks, 1, dtype=torch.float32)
    codes = x.new_empty(num_blocks, block_size, dtype=torch.uint8)
    numel = _chunk_numel(bits, block_size)
    rows = numel // block_size
    for values, chunk_scales, chunk_codes in zip(
        x.detach().split(numel), scales.split(rows), codes.split(rows), strict=True
    ):
        quantize(split_into_blocks(values.float(), block_size), chunk_scales, chunk_codes)
    data = codes.view(-1)[: len(x)]
    if bits < 8:
        data = torch.cat([_pack(chunk, bits) for chunk in data.split(4 * numel)])  # a code is a quarter of a value
    return Payload((scales.view(-1), data))


def decode(
    payload: Payload,
    bits: int,
    block_size: int,
    zero_code: float,
    out: Tensor,
    rotation: Tensor | None = None,
    alpha: float | None = None,
) -> None:
    """Write `(code - zero_code) * scale` of each value into the 1-D tensor `out`.

    Args:
        rotation: A square matrix by which each block is multiplied before it is scaled.
        alpha: If given, add this multiple of the values to `out` instead.
    """
    scales, data = payload.sent
    numel = _chunk_numel(bits, block_size)
    chunks = zip(out.split(numel), scales.split(numel // block_size), data.split(numel * bits // 8), strict=True)
    for values, chunk_scales, chunk_data in chunks:
        codes = split_into_blocks(_unpack(chunk_data, bits)[: values.numel()], block_size)
        levels = codes.float().sub_(zero_code)
        if rotation is not None:
            levels = torch.mm(levels, rotation, out=torch.empty_like(levels))  # with `out`, autocast leaves it alone
        if alpha is None and values.dtype == levels.dtype and values.numel() == levels.numel():
            torch.mul(levels, chunk_scales.unsqueeze(1), out=values.view_as(levels))
            continue
        decoded = levels.mul_(chunk_scales.unsqueeze(1)).view(-1)[: values.numel()]
        if alpha is None:
            values.copy_(decoded)
        else:
            values.add_(decoded, alpha=alpha)


class LevelRounder:
    """The `quantize` of `BlockwiseInt`, for one call of `encode`. All chunks share its scratch memory."""

    def __init__(self, max_level: int) -> None:
        # A Python number would be converted to a tensor in every operator.
        self._max_level = torch.tensor(max_level, dtype=torch.float32, device="cpu")
        self._zero_code = self._max_level.to(torch.uint8)
        self._offset = torch.full_like(self._max_level, _ROUNDING_OFFSET)
        self._scratch = self._max_level.new_empty(0)
        self._bits = self._scratch.view(torch.int32)

    def __call__(self, blocks: Tensor, scales: Tensor, codes: Tensor) -> None:
        if self._scratch.shape != blocks.shape:
            self._scratch = torch.empty_like(blocks)
            self._bits = self._scratch.view(torch.int32)
        torch.abs(blocks, out=self._scratch)
        # Magnitudes have the same order as their bits, with NaN last, and the maximum of integers is faster.
        torch.amax(self._bits, dim=1, keepdim=True, out=scales.view(torch.int32))
        divisors = scales.div_(self._max_level).clamp(min=_TINY)
        torch.div(blocks, divisors, out=self._scratch).add_(self._offset)
        codes.copy_(self._bits).add_(self._zero_code)


def _chunk_numel(bits: int, block_size: int) -> int:
    multiple = math.lcm(block_size, 8 // bits)
    return math.ceil(CHUNK_NUMEL * torch.get_num_threads() / multiple) * multiple


def _pack(codes: Tensor, bits: int) -> Tensor:
    """Pack codes of 4 or 2 bits, by shifting those of each word into its lowest byte. This overwrites `codes`."""
    codes = split_into_blocks(codes, 8 // bits).view(-1)
    if bits == 4:
        words = codes.view(torch.int16)
        return words.bitwise_or_(words >> 4).to(torch.uint8)
    words = codes.view(torch.int32)
    words.bitwise_or_(words >> 6)
    return words.bitwise_or_(words >> 12).to(torch.uint8)


def _unpack(data: Tensor, bits: int) -> Tensor:
    if bits == 8:
        return data
    if bits == 4:
        words = data.to(torch.int16)
        return words.bitwise_or_(words << 4).bitwise_and_(0x0F0F).view(torch.uint8)
    words = data.to(torch.int32)
    words.bitwise_or_(words << 12)
    return words.bitwise_or_(words << 6).bitwise_and_(0x03030303).view(torch.uint8)
