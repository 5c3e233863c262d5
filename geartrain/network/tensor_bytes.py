"""Converts between tensors and the bytes of messages, and reduces messages."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

REDUCTIONS: Mapping[str, np.ufunc] = {
    "sum": np.add,
    "avg": np.add,
    "product": np.multiply,
    "max": np.maximum,
    "min": np.minimum,
    "band": np.bitwise_and,
    "bor": np.bitwise_or,
    "bxor": np.bitwise_xor,
}
"""NumPy does the arithmetic, because PyTorch has none for most unsigned types."""


def to_message(tensor: Tensor) -> memoryview:
    """Return a copy of a dense tensor's bytes. A chunk may be sent again after the caller has changed the tensor."""
    copy = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
    copy.view(tensor.shape).copy_(tensor.detach())
    return _view_as_bytes(copy)


def from_message(message: memoryview, dtype: torch.dtype) -> Tensor:
    """Return a flat tensor that shares the message's memory."""
    if len(message) == 0:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.frombuffer(message, dtype=dtype)


def write_messages(tensor: Tensor, pieces: Sequence[memoryview]) -> None:
    """Write the concatenation of `pieces` to `tensor`, or to its beginning if they are shorter."""
    # As in PyTorch's backends, the version counter stays as it is, and inference tensors can be written.
    with torch.inference_mode():
        target = tensor.data
        if sum(map(len, pieces)) == target.nbytes and (len(pieces) == 1 or not target.is_contiguous()):
            target.copy_(from_message(concatenate(pieces), target.dtype).view(target.shape))
            return
        start = 0
        for piece in pieces:
            values = from_message(piece, target.dtype)
            target.view(-1)[start : start + len(values)].copy_(values)
            start += len(values)


def concatenate(pieces: Sequence[memoryview]) -> memoryview:
    """Return the pieces as one message."""
    if len(pieces) == 1:
        return pieces[0]
    return np.concatenate([np.asarray(piece) for piece in pieces]).data


def split(data: memoryview, dtype: torch.dtype, count: int) -> list[memoryview]:
    """Return `count` pieces of whole elements, of which the last ones may be shorter or empty."""
    size = math.ceil(len(data) // dtype.itemsize / count) * dtype.itemsize
    return [data[index * size : (index + 1) * size] for index in range(count)]


def reduce_messages(
    parts: Sequence[memoryview], own: memoryview, dtype: torch.dtype, reduction: str, divisor: int = 1
) -> memoryview:
    """Reduce element by element in the given order, which IEEE arithmetic makes reproducible on other processors.

    Args:
        parts: They may be overwritten, which saves an allocation.
        own: The part that must stay as it is, because it is still being sent.
        divisor: Divides the result if the reduction is "avg".
    """
    divides = reduction == "avg" and divisor > 1
    if len(parts) == 1 and not divides:
        return parts[0]
    accumulator_dtype = dtype
    if dtype.is_floating_point and dtype.itemsize < 4:
        accumulator_dtype = torch.float32
    arrays = (from_message(part, dtype).to(accumulator_dtype).numpy() for part in parts)
    total = next(arrays)
    is_writable = parts[0] is not own
    with np.errstate(all="ignore"):  # non-finite values are the caller's business
        for array in arrays:
            total = REDUCTIONS[reduction](total, array, out=total if is_writable else array)
            is_writable = True
    result = torch.from_numpy(total)
    if divides:
        result = result.div(divisor, rounding_mode=None if dtype.is_floating_point or dtype.is_complex else "trunc")
    return _view_as_bytes(result.to(dtype))


def _view_as_bytes(tensor: Tensor) -> memoryview:
    if tensor.numel() == 0:
        return memoryview(b"")
    return tensor.view(torch.uint8).numpy().data
