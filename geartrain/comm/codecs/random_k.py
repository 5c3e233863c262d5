"""Random-k sparsification, with the same random indices on every worker.

k = max(1, floor(density * n)),   S = k indices from a shared seed,   payload x_S, or n/k x_S
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from geartrain.comm.codecs.base import (
    BucketSpec,
    Codec,
    CodecState,
    Payload,
    nan_if_nonfinite,
)
from geartrain.common.devices import drawing_device, upload


@dataclass(frozen=True, kw_only=True)
class RandomK(Codec):
    """Sends the values at k shared random indices, so payloads can be all-reduced.

    Costs k elements, and one random permutation of the bucket to draw the indices. That runs on the CPU, so that all
    devices get the same ones.

    Args:
        density: Fraction of elements to send, in (0, 1].
        unbiased: Scale by n/k so that the expectation is x. Error feedback turns this off.
    """

    aggregation = "sum"

    density: float = 0.01
    unbiased: bool = True

    def for_error_feedback(self) -> Codec:
        # Error feedback sends the other values later, so scaling up the selected ones would count them twice.
        return replace(self, unbiased=False)

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        values, indices = self.sample(x, state.shared_rng)
        if self.unbiased and len(indices) < spec.numel:
            values.mul_(spec.numel / len(indices))
        return Payload(sent=(values,), shared=(indices,))

    def sample(self, x: Tensor, shared: torch.Generator) -> tuple[Tensor, Tensor]:
        """Return `(values, indices)` of a random subset of the 1-D tensor `x`."""
        k = max(1, int(self.density * x.numel()))
        indices = torch.randperm(x.numel(), generator=shared, device=drawing_device(shared, x.device))[:k]
        indices = upload(indices, x.device)
        # `x[0]` signals a non-finite loss but may not be selected, so pass the signal on in the values.
        values = x[indices].add_(nan_if_nonfinite(x[:1]))
        return values, indices

    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        out.zero_()
        self.add(payload, spec, out)

    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        values = payload.sent[0]
        out.index_add_(0, payload.shared[0], values.to(out.dtype), alpha=alpha)
        # Move the signal of a non-finite loss back to the first element.
        out[:1].add_(nan_if_nonfinite(values))
