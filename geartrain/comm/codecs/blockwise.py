"""Block-wise quantization to signed integers of 8 or 4 bits.

    s = max |x| / L  per block,    q_i = round(x_i / s) in [-L, L],    x_i ~ s q_i          L = 127 or 7

An outlier spoils only its own block. The error of a value is at most s / 2, and zero stays zero.

Source: blocks with their own absolute maximum are from Dettmers and others, 2021 (arXiv 2110.02861), recalled.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from geartrain.comm.codecs import bit_packing
from geartrain.comm.codecs.base import BucketSpec, CodecState, Payload, Quantizer, split_into_blocks


@dataclass(frozen=True, kw_only=True)
class BlockwiseInt(Quantizer):
    """Rounds each value to the nearest multiple of its block's scale.

    Costs `bits` per value and one float32 per block.

    Args:
        bits: 8 or 4.
        block_size: Values that share one scale.
    """

    bits: int
    block_size: int

    @property
    def split_multiple(self) -> int:
        return math.lcm(self.block_size, 8 // self.bits)

    @property
    def _max_level(self) -> int:
        return (1 << (self.bits - 1)) - 1

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        blocks = split_into_blocks(x.float(), self.block_size)
        # A block with a non-finite value gets a non-finite scale, and so decodes to non-finite values.
        scales = blocks.abs().amax(dim=1).div_(self._max_level)
        divisors = scales.clamp(min=torch.finfo(torch.float32).tiny)  # A block of zeros would divide by zero.
        levels = (blocks / divisors.unsqueeze(1)).round_()
        codes = levels.add_(self._max_level).to(torch.uint8)  # Bit packing needs unsigned codes.
        return Payload((scales, bit_packing.pack(codes.view(-1)[: spec.numel], self.bits)))

    def _dequantize(self, payload: Payload, spec: BucketSpec) -> Tensor:
        scales, data = payload.sent
        codes = split_into_blocks(bit_packing.unpack(data, spec.numel, self.bits), self.block_size)
        values = codes.float().sub_(self._max_level).mul_(scales.unsqueeze(1))
        return values.view(-1)[: spec.numel]
