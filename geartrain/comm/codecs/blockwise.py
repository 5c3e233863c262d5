"""Block-wise quantization to 8, 4 or 2 bits. With 8 or 4 bits:

    s = max |x| / L  per block,    q_i = round(x_i / s) in [-L, L],    x_i ~ s q_i          L = 127 or 7

An outlier spoils only its own block. The error of a value is at most s / 2, and zero stays zero.

Source: blocks with their own absolute maximum are from Dettmers and others, 2021 (arXiv 2110.02861), recalled.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

import torch
from torch import Tensor

from geartrain.comm.codecs import bit_packing, blockwise_cpu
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
    def _zero_code(self) -> float:
        """What is added to a level to get its code, since bit packing needs unsigned codes."""
        return (1 << (self.bits - 1)) - 1

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        if blockwise_cpu.supports(x):
            return blockwise_cpu.encode(x, self.bits, self.block_size, self._cpu_quantizer())
        scales, codes = self._quantize(split_into_blocks(x.float(), self.block_size))
        return Payload((scales, bit_packing.pack(codes.view(-1)[: spec.numel], self.bits)))

    def _cpu_quantizer(self) -> Callable[[Tensor, Tensor, Tensor], None]:
        return blockwise_cpu.LevelRounder(int(self._zero_code))

    def _quantize_into(self, blocks: Tensor, scales: Tensor, codes: Tensor) -> None:
        block_scales, block_codes = self._quantize(blocks)
        scales.view(-1).copy_(block_scales)
        codes.copy_(block_codes)

    def _quantize(self, blocks: Tensor) -> tuple[Tensor, Tensor]:
        """Return the scale of each row of `blocks`, and the uint8 code of each value."""
        max_level = int(self._zero_code)
        # A block with a non-finite value gets a non-finite scale, and so decodes to non-finite values.
        scales = blocks.abs().amax(dim=1).div_(max_level)
        divisors = scales.clamp(min=torch.finfo(torch.float32).tiny)  # A block of zeros would divide by zero.
        levels = (blocks / divisors.unsqueeze(1)).round_()
        return scales, levels.add_(max_level).to(torch.uint8)

    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        if blockwise_cpu.supports(out):
            blockwise_cpu.decode(payload, self.bits, self.block_size, self._zero_code, out)
        else:
            super().decode(payload, spec, out)

    def _dequantize(self, payload: Payload, spec: BucketSpec) -> Tensor:
        scales, data = payload.sent
        if blockwise_cpu.supports(data):
            values = scales.new_empty(spec.numel)
            blockwise_cpu.decode(payload, self.bits, self.block_size, self._zero_code, values)
            return values
        codes = split_into_blocks(bit_packing.unpack(data, spec.numel, self.bits), self.block_size)
        values = codes.float().sub_(self._zero_code).mul_(scales.unsqueeze(1))
        return values.view(-1)[: spec.numel]


@dataclass(frozen=True, kw_only=True)
class BlockwiseInt2(BlockwiseInt):
    """Rounds each value to one of four levels. With so few, a scale from the block's maximum would lose most values.

        q_i = the nearest of -1.5, -0.5, 0.5 and 1.5 to x_i / rms(x),    s = <x, q> / <q, q>,    x_i ~ s q_i

    For normally distributed values, the error has 12 % of their energy. The least-squares scale keeps it below 100 %
    for any block, as error feedback requires. Zero is not a level, but a block of zeros stays zero.

    Source: the spacing of one standard deviation is from Max, 1960 (Quantizing for minimum distortion), recalled.
    """

    needs_error_feedback = True

    bits: int = field(default=2, init=False)

    @property
    def _zero_code(self) -> float:
        return 1.5

    def _cpu_quantizer(self) -> Callable[[Tensor, Tensor, Tensor], None]:
        return self._quantize_into

    def _quantize(self, blocks: Tensor) -> tuple[Tensor, Tensor]:
        rms = torch.linalg.vector_norm(blocks, dim=1, keepdim=True).div_(math.sqrt(self.block_size))
        levels = (blocks / rms.clamp_(min=torch.finfo(torch.float32).tiny)).floor_().clamp_(-2, 1)
        codes = levels.to(torch.int8).add_(2).view(torch.uint8)
        levels.add_(0.5)
        squared_norms = torch.linalg.vector_norm(levels, dim=1).square_()
        return levels.mul_(blocks).sum(dim=1).div_(squared_norms), codes
