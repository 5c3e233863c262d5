"""Bit packing of small integers into `ceil(count * bits / 8)` bytes, lowest bits first."""

from __future__ import annotations

import torch
from torch import Tensor


def pack(codes: Tensor, bits: int) -> Tensor:
    """Pack integers of `bits` bits each into a byte tensor.

    Args:
        codes: uint8, 1-D.
        bits: 1 to 8.
    """
    if bits == 8:
        return codes
    if 8 % bits:
        # These codes would cross byte boundaries, so pack them as single bits.
        codes = _to_binary_digits(codes, bits)
        bits = 1
    per_byte = 8 // bits
    padding = -codes.numel() % per_byte
    if padding:
        codes = torch.cat([codes, codes.new_zeros(padding)])
    weights = 2 ** torch.arange(0, 8, bits, dtype=torch.uint8, device=codes.device)
    return (codes.view(-1, per_byte) * weights).sum(1, dtype=torch.uint8)


def unpack(data: Tensor, count: int, bits: int) -> Tensor:
    """Return the first `count` integers packed in `data`, as a uint8 tensor."""
    if bits == 8:
        return data
    if 8 % bits:
        return _from_binary_digits(unpack(data, count * bits, 1), bits)
    shifts = torch.arange(0, 8, bits, dtype=torch.uint8, device=data.device)
    codes: Tensor = (data.unsqueeze(1) >> shifts) & (2**bits - 1)
    return codes.view(-1)[:count]


def _to_binary_digits(codes: Tensor, bits: int) -> Tensor:
    shifts = torch.arange(bits, dtype=torch.uint8, device=codes.device)
    return ((codes.unsqueeze(1) >> shifts) & 1).view(-1)


def _from_binary_digits(digits: Tensor, bits: int) -> Tensor:
    weights = 2 ** torch.arange(bits, dtype=torch.uint8, device=digits.device)
    return (digits.view(-1, bits) * weights).sum(1, dtype=torch.uint8)
