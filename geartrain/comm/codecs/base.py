"""The `Codec` interface for compressing flat buckets of gradients, or of changes in weights.

    encode   this worker's values x  -> payload
    decode   received payload        -> dense tensor

Results depend only on the values and the state. Sizes are data-independent, so a run on meta tensors gives the exact
traffic.

A non-finite loss is signaled to other workers in the first element of the first bucket. Every codec must preserve this:
if `x[0]` is not finite, neither is the first decoded element.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import ClassVar, Literal

import torch
from torch import Tensor

PayloadAggregation = Literal["sum", "gather", "pairs"]
"""The way payloads can be combined in transit.

"sum" payloads add elementwise, "gather" payloads can only be forwarded, and "pairs" payloads are `(values, indices)`
that can be merged.
"""


@dataclass(frozen=True)
class BucketSpec:
    """Describes a bucket: several tensors concatenated into one 1-D tensor.

    Attributes:
        shapes: Shape of each tensor.
        dtype, device: Shared by all tensors.
    """

    shapes: tuple[tuple[int, ...], ...]
    dtype: torch.dtype
    device: torch.device

    @cached_property
    def sizes(self) -> tuple[int, ...]:
        """The element count of each tensor that is not empty."""
        return tuple(math.prod(shape) for shape in self.shapes if math.prod(shape))

    @property
    def numel(self) -> int:
        return sum(self.sizes)

    def padded_numel(self, multiple: int) -> int:
        """Return the element count if each tensor is padded to a multiple of `multiple`."""
        return sum(size + -size % multiple for size in self.sizes)

    def expand_scales_per_element(self, scales: Tensor) -> Tensor:
        """Repeat each tensor's quantization scale for all its elements, giving shape `(numel,)`."""
        expanded = [scale.expand(size) for scale, size in zip(scales, self.sizes, strict=True)]
        return torch.cat(expanded)


@dataclass(frozen=True, eq=False)
class Payload:
    """An encoded bucket.

    Attributes:
        sent: Tensors that are transmitted.
        shared: Tensors needed for decoding that every worker already has.
    """

    sent: tuple[Tensor, ...]
    shared: tuple[Tensor, ...] = ()


@dataclass(eq=False)
class CodecState:
    """What a codec keeps for one bucket. Checkpoints contain it.

    Attributes:
        local_rng: Differs between workers.
        shared_rng: Identical on all workers, provided that they make the same draws. Draw on its own device, which
            may be the CPU even if the bucket is on a GPU.
        tensors: Set by `Codec.init_state`. They must stay identical on all workers.
        local_tensors: Set by `Exchange.init_state`. They may differ between workers.
        statistic: The workers' combined `Codec.local_statistic` of this round.
    """

    local_rng: torch.Generator
    shared_rng: torch.Generator
    tensors: dict[str, Tensor] = field(default_factory=dict)
    statistic: Tensor | None = None
    local_tensors: dict[str, Tensor] = field(default_factory=dict)


class Codec(ABC):
    """Base class for compressors. A subclass is a frozen dataclass of options that defines `encode` and `decode`.

    The attributes declare which other parts a codec works with. Their defaults suit most codecs.

    Attributes:
        aggregation: "sum" if the sum of payloads decodes to the sum of the values, which allows an all-reduce.
        is_lossless: Whether decoding gives back the values.
        has_bounded_error: Whether the error is smaller than the values, without which a residual would grow.
        keeps_magnitude: Whether the result has the size of the values, as changes in weights need.
        needs_error_feedback: Whether error feedback is on by default.
        max_workers: Largest number of workers whose payloads can be summed.
        statistic_reduction: How the workers combine `local_statistic` before they encode, or None if they do not.
        needs_summed_payload: Whether `observe_sum` must be called, which only an all-reduce can do.
    """

    aggregation: ClassVar[PayloadAggregation] = "gather"
    is_lossless: ClassVar[bool] = False
    has_bounded_error: ClassVar[bool] = True
    keeps_magnitude: ClassVar[bool] = True
    needs_error_feedback: ClassVar[bool] = False
    max_workers: ClassVar[int | None] = None
    statistic_reduction: ClassVar[Literal["sum", "max"] | None] = None
    needs_summed_payload: ClassVar[bool] = False

    @abstractmethod
    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        """Compress `x`, which has shape `(spec.numel,)` and dtype `spec.dtype`, and must not be modified."""

    @abstractmethod
    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        """Decompress a payload, or a sum of payloads, into `out`, which may have a wider dtype than the bucket."""

    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        """Add `alpha` times the decompressed payload to `out`. Override it to save the temporary tensor."""
        decoded = torch.empty_like(out)
        self.decode(payload, spec, decoded)
        out.add_(decoded, alpha=alpha)

    @property
    def split_multiple(self) -> int | None:
        """The number of values that are encoded independently of all others, or None if a bucket cannot be split.

        Each such block must fill an equal, consecutive part of every sent tensor. This allows the all-to-all.
        """
        return None

    @property
    def keeps_negative_zero(self) -> bool:
        """Whether a sum is -0.0, which marks an unused parameter, only where all workers' values are."""
        return self.is_lossless

    @property
    def tensor_multiple(self) -> int:
        """The multiple to which each tensor is padded, so that tensors share no block. An all-to-all does so too."""
        return 1

    def for_error_feedback(self) -> Codec:
        """Return the variant of this codec to use with error feedback."""
        return self

    def init_state(self, spec: BucketSpec, state: CodecState) -> None:
        """Fill `state.tensors` for a new bucket."""
        return

    def local_statistic(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Tensor | None:
        """Return this worker's part of a tensor that `encode` needs, such as common scales, or None."""
        return None

    def observe_sum(self, summed: Payload, spec: BucketSpec, state: CodecState) -> None:
        """Update `state.tensors` from the sum of all workers' payloads."""
        return

    def finalize(self, total: Tensor) -> None:
        """Convert the combination of the decoded payloads into the result, in place."""
        return


class Quantizer(Codec):
    """Base class for codecs that pack each element into a few bits, so that their payloads cannot be summed."""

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
        return tensors[0].reshape(-1).view(torch.uint8)
    return torch.cat([tensors[k].reshape(-1).view(torch.uint8) for k in _order_by_element_size(tensors)])


def unpack_bytes(buffer: Tensor, like: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Split a `pack_bytes` buffer into tensors matching `like`. They are views unless misaligned."""
    views: dict[int, Tensor] = {}
    begin = 0
    for index in _order_by_element_size(like):
        template = like[index]
        part = buffer[begin : begin + template.nbytes]
        if part.storage_offset() % template.element_size():
            part = part.clone()  # Viewing as a wider dtype requires an aligned offset.
        views[index] = part.view(template.dtype).view(template.shape)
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


def split_into_blocks(x: Tensor, block_size: int) -> Tensor:
    """Return the 1-D tensor `x`, padded with zeros, with shape `(blocks, block_size)`."""
    padding = -x.numel() % block_size
    if padding:
        x = torch.cat([x, x.new_zeros(padding)])
    return x.view(-1, block_size)


def pad_tensors(x: Tensor, spec: BucketSpec, multiple: int) -> Tensor:
    """Return the bucket `x` with zeros after each tensor, up to a multiple of `multiple`. It may be `x` itself."""
    if spec.padded_numel(multiple) == spec.numel:
        return x
    zeros = x.new_zeros(multiple)
    parts = []
    for run in x.split(_unpadded_runs(spec, multiple)):
        parts += [run, zeros[: -len(run) % multiple]]
    return torch.cat(parts)


def unpad_tensors(padded: Tensor, spec: BucketSpec, multiple: int, out: Tensor) -> None:
    """Undo `pad_tensors`, writing into `out`. `padded` may have further values at its end."""
    offset = 0
    for run in out.split(_unpadded_runs(spec, multiple)):
        run.copy_(padded[offset : offset + len(run)])
        offset += len(run) + -len(run) % multiple


def _unpadded_runs(spec: BucketSpec, multiple: int) -> list[int]:
    """Return the lengths of the longest sequences of tensors that need no padding between them."""
    runs = [0]
    for size in spec.sizes:
        if runs[-1] % multiple:
            runs.append(0)
        runs[-1] += size
    return runs
