"""Converts tensors to 32-bit integers, which a switch can add.

A chunk holds the k values of one packet. Its exponent is the smallest e with 2^e > max|x|. The switch finds E, the
largest exponent of all n workers.

    f   = 2^(floor(log2((2^31 - 1) / n)) - E)      the chunk's scale factor, a power of two
    q_i = round(f * x_i)                           to the nearest int32
    sum = (sum_i q_i) / f                          |error| <= n / (2 f), plus the rounding to the tensor's dtype

The sum cannot overflow, because |q_i| <= (2^31 - 1)/n. Scaling by a power of two is exact, so integers below
2^(31 - log2 n) are summed exactly. All workers convert the same integer sums, and so get bitwise identical results.

Non-finite values have no integer form. A reserved exponent, larger than any other, signals them, and the chunk becomes
NaN on all workers.

Source: SwitchML, section on fixed-point numbers, from memory. Exponents are handled as in the authors' code. That code
uses f = (2^31 - 1)/(n 2^E), which gains at most one bit, but does not keep integers exact.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from geartrain.common.op_cost import OpCost

PacketPayloadArray = NDArray[Any]
"""Tensor values of shape `(num_packets, values_per_packet)`, as float32 or float64."""
Int32Array = NDArray[np.int32]

NO_EXPONENT = -(1 << 15)
"""Value of a packet header's exponent field when the packet carries no scaling exponent."""
NONFINITE_EXPONENT = (1 << 15) - 1
MIN_EXPONENT = -96
"""Lower clamp for exponents. Below it, the dequantization scale would leave the range of float32."""
INT32_MAX = (1 << 31) - 1


class BlockFloatingPoint:
    """Quantizes each packet's values to int32 with a power-of-two scale, chosen so that the sum cannot overflow.

    Arrays have shape `(num_packets, values_per_packet)`. One row is called a chunk.

    Args:
        num_workers: Number n of workers whose values are summed.
        dtype: float32 or float64.
    """

    def __init__(self, num_workers: int, dtype: Any = np.float32) -> None:
        self._shift = (INT32_MAX // num_workers).bit_length() - 1
        self._dtype = dtype

    def scale_factors(self, exponents: Int32Array) -> NDArray[Any]:
        """Return, for each packet, the power of two by which its values are multiplied before rounding to int32."""
        return np.ldexp(np.ones(1, self._dtype), self._shift - exponents)

    def scale_exponents(self, chunks: PacketPayloadArray) -> Int32Array:
        """Return the scaling exponent for each packet's local values. The switch takes the maximum over workers."""
        largest = np.maximum(chunks.max(axis=1), -chunks.min(axis=1))
        finite = np.isfinite(largest)
        exponents = np.frexp(np.where(finite, largest, 0))[1]
        # `frexp` gives 0 the exponent 0, which would cost the other workers' small values their precision.
        exponents = np.where(largest > 0, np.maximum(exponents, MIN_EXPONENT), MIN_EXPONENT)
        return np.where(finite, exponents, NONFINITE_EXPONENT).astype(np.int32)

    def quantize(self, chunks: PacketPayloadArray, exponents: Int32Array) -> Int32Array:
        """Convert each packet's values to int32, given its largest scaling exponent over all workers."""
        chunks, exponents = _zero_invalid_chunks(chunks, exponents)
        integers: Int32Array = np.rint(chunks * self.scale_factors(exponents)[:, None]).astype(np.int32)
        return integers

    def dequantize(self, sums: Int32Array, exponents: Int32Array) -> PacketPayloadArray:
        """Convert integer sums back to the tensor's dtype, given the global exponents."""
        invalid = exponents == NONFINITE_EXPONENT
        factors = self.scale_factors(np.where(invalid, 0, exponents).astype(np.int32))
        restored: PacketPayloadArray = sums.astype(self._dtype)
        restored /= factors[:, None]
        if invalid.any():
            restored[invalid] = np.nan
        return restored


def _zero_invalid_chunks(chunks: PacketPayloadArray, exponents: Int32Array) -> tuple[PacketPayloadArray, Int32Array]:
    """Replace non-finite chunks, and their exponents, with zeros."""
    invalid = exponents == NONFINITE_EXPONENT
    if not invalid.any():
        return chunks, exponents
    chunks = np.where(invalid[:, None], 0, chunks).astype(chunks.dtype)
    exponents = np.where(invalid, 0, exponents).astype(np.int32)
    return chunks, exponents


def quantize_cost(numel: int, element_size: int, dtype: str) -> OpCost:
    """Return the cost of quantization, which reads the values twice: for exponents and for scaling."""
    nbytes = numel * (2 * element_size + 4)
    return OpCost("quantise", flop=2.0 * numel, nbytes=float(nbytes), dtype=dtype, num_kernels=2)


def dequantize_cost(numel: int, element_size: int, dtype: str) -> OpCost:
    """Return the cost of converting the integer sums back to floating point."""
    nbytes = numel * (4 + element_size)
    return OpCost("restore", flop=float(numel), nbytes=float(nbytes), dtype=dtype)
