"""Error feedback, which adds the compression error to the next gradient.

u = x + e,   send C(u),   e <- u - C(u)          so that  sent + new e = x + old e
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
class ErrorFeedback(Codec):
    """Wraps a lossy codec and carries its compression error over to the next step.

    Costs one gradient copy of memory and two passes over it. `sent + new residual = x + old residual` holds bitwise for
    top-k, random-k, fp16 and bf16, and up to rounding otherwise.

    Args:
        inner: The lossy codec.
    """

    keeps_residual: ClassVar[bool] = True

    inner: Codec

    @property
    def name(self) -> str:  # type: ignore[override]  # derived from the inner codec
        return f"error_feedback({self.inner.name})"

    @property
    def aggregation(self) -> PayloadAggregation:
        return self.inner.aggregation

    def init_state(self, spec: BucketSpec) -> CodecState:
        residual = torch.zeros(spec.numel, dtype=spec.dtype, device=spec.device)
        return {"residual": residual, "inner": self.inner.init_state(spec)}

    def encode(
        self,
        x: Tensor,
        spec: BucketSpec,
        state: CodecState,
        generators: CodecRandomGenerators,
        shared_scales: Tensor | None = None,
    ) -> tuple[Payload, CodecState]:
        residual = state["residual"].add_(x)
        payload, inner_state = self.inner.encode(residual, spec, state["inner"], generators, shared_scales)
        # Subtract what the receivers will decode. The remainder is the compression error.
        self.inner.add(payload, spec, residual, alpha=-1.0)
        return payload, {"residual": residual, "inner": inner_state}

    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        self.inner.decode(payload, spec, out)

    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        self.inner.add(payload, spec, out, alpha)

    def finalize(self, total: Tensor) -> None:
        self.inner.finalize(total)

    def add_unsent_to_residual(self, undelivered: Payload, spec: BucketSpec, state: CodecState) -> CodecState:
        self.inner.add(undelivered, spec, state["residual"])
        return state

    def state_bytes(self, spec: BucketSpec) -> int:
        return spec.numel * spec.element_size + self.inner.state_bytes(spec)
