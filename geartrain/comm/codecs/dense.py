"""Dense codecs, which send every element either unchanged or cast to fp16 or bf16.

Sums are computed in the cast dtype. fp16 represents integers exactly up to 2048 and overflows above 65504, which stops
the run. bf16 represents them exactly up to 256 and has the range of fp32.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from geartrain.comm.codecs.base import (
    BucketSpec,
    Codec,
    CodecState,
    Payload,
)


@dataclass(frozen=True, kw_only=True)
class Dense(Codec):
    """Identity codec that sends the gradient without compressing or copying it."""

    aggregation = "sum"
    is_lossless = True
    split_multiple = 1

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        return Payload((x,))

    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        if payload.sent[0] is not out:
            out.copy_(payload.sent[0])

    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        out.add_(payload.sent[0], alpha=alpha)


@dataclass(frozen=True, kw_only=True)
class Cast(Codec):
    """Codec that casts the gradient to a 16-bit dtype.

    Costs half the bytes of fp32, and a pass over the gradient on either side.

    Args:
        dtype: float16 or bfloat16.
    """

    aggregation = "sum"
    split_multiple = 1

    dtype: torch.dtype

    @property
    def keeps_negative_zero(self) -> bool:
        return self.dtype == torch.bfloat16  # float16 rounds small negative values to it

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        # The all-reduce works in place, so copy even if `x` already has this dtype.
        return Payload((x.to(self.dtype, copy=True),))

    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        out.copy_(payload.sent[0])

    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        out.add_(payload.sent[0], alpha=alpha)
