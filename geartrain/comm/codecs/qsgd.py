"""QSGD gradient quantization: each element is stochastically rounded to one of a few fractions of its block's norm.

    r_i    = s |x_i| / ||x||                  s: number of levels
    l_i    = floor(r_i + u_i)                 u_i uniform in [0, 1)
    Q(x_i) = ||x|| sgn(x_i) l_i / s

Q is unbiased. In a block of d elements, its variance is at most min(d/s^2, sqrt(d)/s) ||x||^2.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from geartrain.comm.codecs import bit_packing
from geartrain.comm.codecs.base import (
    BucketSpec,
    CodecState,
    Payload,
    Quantizer,
    at_least_fp32,
    split_into_blocks,
)


@dataclass(frozen=True, kw_only=True)
class QSGDCodec(Quantizer):
    """Stochastic gradient quantizer that sends a sign and a level per element and a norm per block.

    Costs `1 + ceil(log2(levels + 1))` bits per element and one float per block, without entropy coding.

    Args:
        levels: Number of nonzero quantization levels, 1 to 127. The chosen default of 7 takes 4 bits.
        block_size: Elements that share one norm. Larger blocks send fewer norms and have more variance.
    """

    has_bounded_error = False

    levels: int = 7
    block_size: int = 512

    @property
    def split_multiple(self) -> int:
        return math.lcm(self.block_size, 8 // math.gcd(self.bits_per_element, 8))

    @property
    def bits_per_element(self) -> int:
        """Bits sent per gradient element: one for the sign, the rest for the quantization level."""
        return 1 + self.levels.bit_length()

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        norms = torch.linalg.vector_norm(split_into_blocks(x, self.block_size), dim=1)
        compute_dtype = at_least_fp32(x.dtype)
        level_spacing = norms.to(compute_dtype) / self.levels
        level_spacing.clamp_(min=torch.finfo(compute_dtype).tiny)  # A block of zeros would divide by zero.
        ratio = x.abs().to(compute_dtype).div_(self._expand_blocks(level_spacing, spec))

        # Adding uniform noise before the floor rounds up with a probability equal to the fractional part.
        ratio.add_(torch.rand(spec.numel, dtype=compute_dtype, generator=state.local_rng, device=x.device))
        # Floating-point error can lift a ratio above the highest level, and that would overflow into the sign bit.
        levels = ratio.floor_().clamp_(max=self.levels).to(torch.uint8)

        sign_bit = 2 ** (self.bits_per_element - 1)
        codes = levels + (x < 0).to(torch.uint8) * sign_bit
        return Payload((norms, bit_packing.pack(codes, self.bits_per_element)))

    def _dequantize(self, payload: Payload, spec: BucketSpec) -> Tensor:
        norms, data = payload.sent
        codes = bit_packing.unpack(data, spec.numel, self.bits_per_element)
        level_bits = self.bits_per_element - 1
        values: Tensor = (codes & (2**level_bits - 1)).to(spec.dtype)
        values.mul_(self._expand_blocks(norms / self.levels, spec))
        signs = 1 - 2 * (codes >> level_bits).to(spec.dtype)
        return values.mul_(signs)

    def _expand_blocks(self, block_values: Tensor, spec: BucketSpec) -> Tensor:
        """Repeat each quantization block's value, such as its norm, for every gradient element in the block."""
        return block_values.unsqueeze(1).expand(-1, self.block_size).reshape(-1)[: spec.numel]
