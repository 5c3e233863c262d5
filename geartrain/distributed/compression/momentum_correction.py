"""Momentum correction for sparse gradients: each worker applies momentum before it selects the values to send.

    v <- m v + x,   u <- u + v,   send u_S,   u_S <- 0,   v_S <- 0

Source: Lin, Han, Mao, Wang, Dally, 2018 (Deep Gradient Compression). Not checked against the paper's text.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from geartrain.distributed.compression.base import BucketSpec, CodecRandomGenerators, CodecState, Payload
from geartrain.distributed.compression.error_feedback import ErrorFeedback


@dataclass(frozen=True, kw_only=True)
class MomentumCorrection(ErrorFeedback):
    """Error feedback for sparse codecs that accumulates momentum locally, before sparsification.

    It replaces the optimizer's momentum, which would otherwise be applied twice.

    Costs two copies of the gradient as memory.

    Args:
        inner: A codec with `(values, indices)` payloads.
        momentum: Momentum factor in (0, 1).
    """

    momentum: float

    @property
    def name(self) -> str:  # type: ignore[override]  # derived from the inner codec
        return f"momentum_correction({self.inner.name})"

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

    def state_bytes(self, spec: BucketSpec) -> int:
        return 2 * spec.numel * spec.element_size + self.inner.state_bytes(spec)
