"""Momentum correction for sparse gradients: each worker applies momentum before it selects the values to send.

    v <- m v + x,   u <- u + v,   send u_S,   u_S <- 0,   v_S <- 0

Source: Lin, Han, Mao, Wang, Dally, 2018 (Deep Gradient Compression). Not checked against the paper's text.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from geartrain.distributed.compression.base import (
    BucketSpec,
    Codec,
    CodecRandomGenerators,
    CodecState,
    Payload,
    PayloadAggregation,
)


@dataclass(frozen=True, kw_only=True)
class MomentumCorrection(Codec):
    """Error feedback for sparse codecs that accumulates momentum locally, before sparsification.

    It replaces the optimizer's momentum, which would otherwise be applied twice.

    Costs two copies of the gradient as memory.

    Args:
        inner: A codec with `(values, indices)` payloads.
        momentum: Momentum factor in (0, 1).
    """

    keeps_residual: ClassVar[bool] = True

    inner: Codec
    momentum: float

    @property
    def name(self) -> str:  # type: ignore[override]  # derived from the inner codec
        return f"momentum_correction({self.inner.name})"

    @property
    def aggregation(self) -> PayloadAggregation:
        return self.inner.aggregation

    def init_state(self, spec: BucketSpec) -> CodecState:
        zeros = torch.zeros(spec.numel, dtype=spec.dtype, device=spec.device)
        return {"velocity": zeros, "residual": zeros.clone(), "inner": self.inner.init_state(spec)}

    def encode(
        self,
        x: Tensor,
        spec: BucketSpec,
        state: CodecState,
        generators: CodecRandomGenerators,
        shared_scales: Tensor | None = None,
    ) -> tuple[Payload, CodecState]:
        velocity = state["velocity"].mul_(self.momentum).add_(x)
        residual = state["residual"].add_(velocity)
        payload, inner = self.inner.encode(residual, spec, state["inner"], generators, shared_scales)
        indices = payload.sent[1]
        residual.index_fill_(0, indices.long(), 0)
        # Momentum factor masking: without it, stale momentum would keep pushing the elements that were just sent.
        velocity.index_fill_(0, indices.long(), 0)
        return payload, {"velocity": velocity, "residual": residual, "inner": inner}

    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        self.inner.decode(payload, spec, out)

    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        self.inner.add(payload, spec, out, alpha)

    def add_unsent_to_residual(self, undelivered: Payload, spec: BucketSpec, state: CodecState) -> CodecState:
        self.inner.add(undelivered, spec, state["residual"])
        return state

    def state_bytes(self, spec: BucketSpec) -> int:
        return 2 * spec.numel * spec.element_size + self.inner.state_bytes(spec)

    def payload_bytes(self, spec: BucketSpec) -> int:
        return self.inner.payload_bytes(spec)
