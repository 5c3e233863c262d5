"""TernGrad: stochastically rounds each gradient element to -1, 0 or 1 times its tensor's largest magnitude.

    s = max |x|  per tensor,    t_i = sgn(x_i) Bernoulli(|x_i| / s),    x_i ~ s t_i

The estimate is unbiased. If all W workers share s, their t_i sum to an integer in [-W, W].
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from geartrain.comm.codecs import bit_packing
from geartrain.comm.codecs.base import (
    BucketSpec,
    Codec,
    CodecState,
    Payload,
    Quantizer,
    at_least_fp32,
)


@dataclass(frozen=True, kw_only=True)
class TernGradCodec(Quantizer):
    """Ternary quantizer in which each worker uses its own scales.

    Costs 2 bits per element and one float per tensor.
    """

    has_bounded_error = False

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        scales = max_abs_per_tensor(x, spec)
        # Bit packing needs unsigned codes, so shift -1, 0, 1 to 0, 1, 2.
        codes = _ternarize(x, spec.expand_scales_per_element(scales), state.local_rng).add_(1).to(torch.uint8)
        return Payload((scales, bit_packing.pack(codes, 2)))

    def _dequantize(self, payload: Payload, spec: BucketSpec) -> Tensor:
        scales, data = payload.sent
        signs = bit_packing.unpack(data, spec.numel, 2).to(spec.dtype).sub_(1)
        return signs.mul_(spec.expand_scales_per_element(scales))


@dataclass(frozen=True, kw_only=True)
class SharedTernGradCodec(Codec):
    """Ternary quantizer that uses the maximum scale over workers, so payloads can be all-reduced.

    Costs one byte per element, so that sums fit, and a preceding all-reduce of one scale per tensor.
    """

    aggregation = "sum"
    has_bounded_error = False
    statistic_reduction = "max"
    max_workers = 127  # The sum must fit in an int8.

    def local_statistic(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Tensor | None:
        # Not every backend's MAX propagates NaN, but all propagate infinity.
        return max_abs_per_tensor(x, spec).nan_to_num_(nan=torch.inf, posinf=torch.inf)

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        shared_scales = state.statistic
        assert shared_scales is not None, "this codec requires shared scales"
        signs = _ternarize(x, spec.expand_scales_per_element(shared_scales), state.local_rng).to(torch.int8)
        return Payload(sent=(signs,), shared=(shared_scales,))

    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        out.copy_(payload.sent[0]).mul_(spec.expand_scales_per_element(payload.shared[0]))

    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        out.add_(payload.sent[0] * spec.expand_scales_per_element(payload.shared[0]), alpha=alpha)


def max_abs_per_tensor(x: Tensor, spec: BucketSpec) -> Tensor:
    """Return the maximum absolute value of each tensor in the bucket."""
    return torch.stack([part.max() for part in x.abs().split(list(spec.sizes))])


def _ternarize(x: Tensor, scales: Tensor, generator: torch.Generator) -> Tensor:
    """Stochastically round `x / scales` to -1, 0 or 1, in the dtype of `x`."""
    uniform = torch.rand(x.numel(), dtype=at_least_fp32(x.dtype), generator=generator, device=x.device)
    # Keep an element with probability |x| / scale. Multiplying instead of dividing also works for a scale of 0.
    return x.sign().mul_(uniform.mul_(scales) < x.abs())
