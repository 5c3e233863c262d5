"""Gradient compression to one sign bit per element. Zero counts as positive.

sign          majority vote across workers: sgn(sum of their signs), which is 0 on a tie
scaled_sign   sgn(x_i) times the mean absolute value of its tensor
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from geartrain.comm.codecs import bit_packing
from geartrain.comm.codecs.base import BucketSpec, CodecState, Payload, Quantizer


@dataclass(frozen=True, kw_only=True)
class Sign(Quantizer):
    """Sends the sign of each element and takes a majority vote across workers.

    Costs one bit per element, plus one that flags a non-finite first element.
    """

    has_bounded_error = False
    keeps_magnitude = False

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        # A sign cannot be NaN, so one extra bit carries the signal of a non-finite loss.
        votes = torch.cat([x >= 0, ~x[:1].isfinite()]).to(torch.uint8)
        return Payload((bit_packing.pack(votes, 1),))

    def finalize(self, total: Tensor) -> None:
        # `sign_` maps NaN to 0, which would erase the signal of a non-finite loss.
        nan_if_first_nonfinite = total[:1] - total[:1]
        total.sign_()
        total[:1].add_(nan_if_first_nonfinite)

    def _dequantize(self, payload: Payload, spec: BucketSpec) -> Tensor:
        votes = bit_packing.unpack(payload.sent[0], spec.numel + 1, 1).to(spec.dtype)
        signs = votes[:-1].mul_(2).sub_(1)
        # If the extra bit is set, this divides by zero and makes the first element infinite.
        signs[:1].div_(1 - votes[-1:])
        return signs


@dataclass(frozen=True, kw_only=True)
class ScaledSign(Quantizer):
    """Sends signs and each tensor's mean magnitude. Intended for use with error feedback.

    Costs one bit per element and one float per tensor.
    """

    needs_error_feedback = True

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        scales = torch.stack([part.mean() for part in x.abs().split(list(spec.sizes))])
        return Payload((scales, bit_packing.pack((x >= 0).to(torch.uint8), 1)))

    def _dequantize(self, payload: Payload, spec: BucketSpec) -> Tensor:
        scales, data = payload.sent
        signs = bit_packing.unpack(data, spec.numel, 1).to(spec.dtype).mul_(2).sub_(1)
        return signs.mul_(spec.expand_scales_per_element(scales))
