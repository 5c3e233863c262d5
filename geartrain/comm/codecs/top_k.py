"""Top-k sparsification by magnitude.

k = max(1, floor(density * n)),   S = indices of the k largest |x|,   payload (x_S, S)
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
    nan_if_nonfinite,
)

INDEX_DTYPE = torch.int32
"""Dtype of transmitted indices, sufficient for buckets of two billion elements."""


@dataclass(frozen=True, kw_only=True)
class TopKCodec(Codec):
    """Sends the k largest-magnitude elements of a bucket with their indices.

    Each value is sent with a 4-byte index, which doubles the size in fp32. Selection reads the bucket several times,
    and on accelerators it takes about as long as sorting.

    Args:
        density: Fraction of elements to send, in (0, 1]. The survey's code typically uses 0.001.
    """

    aggregation = "pairs"
    needs_error_feedback = True

    density: float = 0.01

    def _indices_of_largest(self, magnitudes: Tensor) -> Tensor:
        k = max(1, int(self.density * magnitudes.numel()))
        return magnitudes.topk(k, sorted=False).indices

    def _select_indices(self, x: Tensor, spec: BucketSpec) -> Tensor:
        return self._indices_of_largest(x.abs())

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        indices = self._select_indices(x, spec)
        # `x[0]` signals a non-finite loss but may not be selected, so pass the signal on in the values.
        values = x[indices].add_(nan_if_nonfinite(x[:1]))
        return Payload((values, indices.to(INDEX_DTYPE)))

    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        out.zero_()
        self.add(payload, spec, out)

    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        values, indices = payload.sent
        out.index_add_(0, indices, values.to(out.dtype), alpha=alpha)
        # Move the signal of a non-finite loss back to the first element.
        out[:1].add_(nan_if_nonfinite(values))


@dataclass(frozen=True, kw_only=True)
class PerTensorTopKCodec(TopKCodec):
    """Selects the largest elements of each tensor in a bucket, so that tensors with small gradients are sent too."""

    def _select_indices(self, x: Tensor, spec: BucketSpec) -> Tensor:
        indices = []
        offset = 0
        for magnitudes in x.abs().split(list(spec.sizes)):
            indices.append(self._indices_of_largest(magnitudes) + offset)
            offset += magnitudes.numel()
        return torch.cat(indices)
