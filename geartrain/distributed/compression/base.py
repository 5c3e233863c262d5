"""The `Codec` interface for compressing flat gradient buckets.

    encode   local gradient x  -> payload
    decode   received payload  -> dense tensor

Results depend only on the gradient, the state and the generators. A codec may modify its state in place, and the caller
must continue with the returned state. Sizes are data-independent, so a run on meta tensors gives the exact traffic.

A non-finite loss is signaled to other workers in the first element of the first bucket. Every codec must preserve this:
if `x[0]` is not finite, neither is the first decoded element.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

PayloadAggregation = Literal["sum", "gather", "pairs"]
"""The way payloads can be combined in transit.

"sum" payloads add elementwise, "gather" payloads can only be forwarded, and "pairs" payloads are `(values, indices)`
that can be merged.
"""

CodecState = dict[str, Any]
"""Named tensors that a codec keeps for one bucket between steps."""


@dataclass(frozen=True)
class BucketSpec:
    """Describes a bucket: several tensors concatenated into one 1-D tensor.

    Attributes:
        sizes: Element count of each tensor, all nonzero.
        dtype, device: Shared by all tensors.
    """

    sizes: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device

    @property
    def numel(self) -> int:
        return sum(self.sizes)

    @property
    def element_size(self) -> int:
        return self.dtype.itemsize

    def expand_scales_per_element(self, scales: Tensor) -> Tensor:
        """Repeat each tensor's quantization scale for all its elements, giving shape `(numel,)`."""
        expanded = [scale.expand(size) for scale, size in zip(scales, self.sizes, strict=True)]
        return torch.cat(expanded)


@dataclass(frozen=True, eq=False)
class Payload:
    """An encoded gradient.

    Attributes:
        sent: Tensors that are transmitted.
        shared: Tensors needed for decoding that every worker already has.
    """

    sent: tuple[Tensor, ...]
    shared: tuple[Tensor, ...] = ()


@dataclass(frozen=True, eq=False)
class CodecRandomGenerators:
    """Random number generators for stochastic codecs.

    Attributes:
        local: Differs between workers.
        shared: Identical on all workers, provided that they make the same draws.
    """

    local: torch.Generator
    shared: torch.Generator


class Codec(ABC):
    """Base class for gradient compressors. Subclasses are frozen dataclasses of options.

    Attributes:
        name: Name on the command line.
        keeps_residual: Whether undelivered values carry over to the next step. See `add_unsent_to_residual`.
        max_workers: Largest number of workers whose payloads can be summed.
    """

    name: ClassVar[str]
    keeps_residual: ClassVar[bool] = False
    max_workers: ClassVar[int | None] = None

    @property
    @abstractmethod
    def aggregation(self) -> PayloadAggregation:
        """The operation that can combine compressed gradients from different workers during communication."""

    def init_state(self, spec: BucketSpec) -> CodecState:
        """Return the initial codec state for a bucket."""
        return {}

    def local_quantization_scales(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Tensor | None:
        """Return this worker's quantization scales, or None if the codec does not share scales between workers.

        Their maximum over workers is passed to `encode`.
        """
        return None

    @abstractmethod
    def encode(
        self,
        x: Tensor,
        spec: BucketSpec,
        state: CodecState,
        generators: CodecRandomGenerators,
        shared_scales: Tensor | None = None,
    ) -> tuple[Payload, CodecState]:
        """Compress a gradient bucket and return the payload and the new state.

        Args:
            x: Gradient of shape `(spec.numel,)`. It is not modified.
            spec: Layout of the bucket.
            state: Codec state of the bucket.
            generators: Random number generators.
            shared_scales: Maximum of `local_quantization_scales` over workers.
        """

    @abstractmethod
    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        """Decompress a payload, or a sum of payloads, into `out`."""

    @abstractmethod
    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        """Add `alpha` times the decompressed payload to `out`."""

    def finalize(self, total: Tensor) -> None:
        """Convert the sum of decoded payloads into the global gradient, in place."""
        return

    def add_unsent_to_residual(self, undelivered: Payload, spec: BucketSpec, state: CodecState) -> CodecState:
        """Add gradient values that the exchange dropped to the error-feedback residual, to be sent in a later step.

        Does nothing unless `keeps_residual` is true.
        """
        return state

    def state_bytes(self, spec: BucketSpec) -> int:
        """Return the size in bytes of the codec state for a bucket."""
        return 0


class Quantizer(Codec):
    """Base class for codecs that pack each element into a few bits, so that their payloads cannot be summed."""

    aggregation: ClassVar[PayloadAggregation] = "gather"

    @abstractmethod
    def _dequantize(self, payload: Payload, spec: BucketSpec) -> Tensor:
        """Return the gradient that `payload` encodes, with shape `(spec.numel,)`."""

    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        out.copy_(self._dequantize(payload, spec))

    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        out.add_(self._dequantize(payload, spec), alpha=alpha)


def pack_bytes(tensors: Sequence[Tensor]) -> Tensor:
    """Concatenate tensors into one uint8 buffer, widest dtype first."""
    if len(tensors) == 1:
        return tensors[0].view(torch.uint8)
    return torch.cat([tensors[k].view(torch.uint8) for k in _order_by_element_size(tensors)])


def unpack_bytes(buffer: Tensor, like: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Split a `pack_bytes` buffer into tensors matching `like`. They are views unless misaligned."""
    views: dict[int, Tensor] = {}
    begin = 0
    for index in _order_by_element_size(like):
        template = like[index]
        part = buffer[begin : begin + template.nbytes]
        if part.storage_offset() % template.element_size():
            part = part.clone()  # Viewing as a wider dtype requires an aligned offset.
        views[index] = part.view(template.dtype)
        begin += template.nbytes
    return tuple(views[index] for index in range(len(like)))


def _order_by_element_size(tensors: Sequence[Tensor]) -> list[int]:
    # With the widest dtype first, every tensor starts at a multiple of its element size.
    return sorted(range(len(tensors)), key=lambda index: -tensors[index].element_size())


def at_least_fp32(dtype: torch.dtype) -> torch.dtype:
    """Promote `dtype` to at least float32, because stochastic rounding is biased with 16-bit random numbers."""
    return torch.promote_types(dtype, torch.float32)


def nan_if_nonfinite(x: Tensor) -> Tensor:
    """Return a tensor of shape `(1,)` that is NaN if `x` has a non-finite element, and 0 otherwise."""
    # Both inf - inf and NaN - NaN are NaN. Unlike a Python `if`, this does not wait for the device.
    total = x.sum().view(1)
    return total - total
