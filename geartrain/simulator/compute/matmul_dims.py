"""Dimensions of the matmul equivalent to an operator, derived from the shapes in `OpCost.key`.

matmul        (m, k) by (k, n), in a batch of `count`; for `aten.linear`, the weight is (n, k)
convolution   per group: m = batch * output size, n = output channels, k = input channels * kernel size
attention     m, n = query and key lengths, k = head_dim, count = batch * heads
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from geartrain.simulator.compute.kernel_classes import kernel_class
from geartrain.simulator.compute.op_table import OpSignature

_LEFT_OPERAND_INDEX: Mapping[str, int] = {
    **dict.fromkeys(("mm", "linear", "bmm", "mv", "dot", "vdot", "_scaled_mm"), 0),
    **dict.fromkeys(("addmm", "baddbmm", "addmv", "_addmm_activation"), 1),
}
"""Position of the left operand of each matmul operator. The right operand follows it."""


@dataclass(frozen=True)
class MatmulDims:
    """The dimensions of a batched matmul.

    Attributes:
        m, n, k: The operands have shapes (m, k) and (k, n).
        count: Number of matmuls in the batch.
        kernel_size: Kernel size of a convolution, e.g. "3x3"; otherwise empty.
    """

    m: int
    n: int
    k: int
    count: int = 1
    kernel_size: str = ""

    @property
    def flop(self) -> float:
        """The number of FLOPs, counting a multiply-add as two."""
        return 2.0 * self.m * self.n * self.k * self.count


def op_base_name(op: str) -> str:
    """Return an operator's base name, e.g. "addmm" for "aten.addmm.default"."""
    return op.split(".")[1] if "." in op else op


def matmul_dims(key: OpSignature) -> MatmulDims | None:
    """Return the dimensions of a matmul, or None if the operator is not a known matmul."""
    op, shapes, _ = key
    if op_base_name(op).endswith("_grouped_mm") and len(shapes) >= 3:
        return _grouped_matmul_dims(shapes[0], shapes[1], shapes[-1])
    first = _LEFT_OPERAND_INDEX.get(op_base_name(op))
    if first is None or len(shapes) < first + 2:
        return None
    left = shapes[first]
    right = shapes[first + 1]
    if len(left) == 1:
        return MatmulDims(1, 1, left[0])
    n = 1 if len(right) == 1 else right[0 if op_base_name(op) == "linear" else -1]
    return MatmulDims(left[-2], n, left[-1], math.prod(left[:-2]))


def _grouped_matmul_dims(left: Sequence[int], right: Sequence[int], out: Sequence[int]) -> MatmulDims:
    """Return the dimensions of a grouped matmul, such as that of MoE experts, assuming groups of equal size."""
    groups = next((shape[0] for shape in (left, right, out) if len(shape) == 3), 1) or 1
    m = left[-2]
    n = right[-1]
    k = left[-1]
    if len(left) == len(right) == 2:
        k = math.ceil(k / groups)
    elif len(left) == 2:
        m = math.ceil(m / groups)
    elif len(right) == 2:
        n = math.ceil(n / groups)
    return MatmulDims(m, n, k, groups)


def convolution_dims(key: OpSignature) -> MatmulDims | None:
    """Return the forward matmul dimensions of a convolution or its backward, or None if unknown."""
    op, shapes, _ = key
    backward = op_base_name(op) == "convolution_backward"
    if len(shapes) < 3:
        return None
    input_shape, weight, out = (shapes[1], shapes[2], shapes[0]) if backward else (shapes[0], shapes[1], shapes[-1])
    if len(weight) < 3 or len(input_shape) != len(weight) or len(out) != len(weight):
        return None
    groups = max(1, input_shape[1] // weight[1]) if weight[1] else 1
    size = "x".join(map(str, weight[2:]))
    k = weight[1] * math.prod(weight[2:])
    return MatmulDims(out[0] * math.prod(out[2:]), weight[0] // groups, k, groups, size)


def attention_qk_matmul_dims(key: OpSignature) -> MatmulDims | None:
    """Return the dimensions of the query-key matmul, or None if the shapes do not determine them."""
    _, shapes, _ = key
    # In backward, the first tensor is the output gradient, which has the shape of the queries.
    if len(shapes) < 3 or not all(len(shape) == 4 for shape in shapes[:3]):
        return None
    samples, heads, seq_len, head_dim = shapes[0]
    return MatmulDims(seq_len, shapes[2][2], head_dim, samples * heads)


def equivalent_matmul_dims(key: OpSignature | None) -> MatmulDims | None:
    """Return the matmul dimensions of a non-empty matmul, convolution or attention operator, otherwise None."""
    if key is None:
        return None
    functions = {"product": matmul_dims, "convolution": convolution_dims, "attention": attention_qk_matmul_dims}
    find_dims = functions.get(kernel_class(key[0]))
    dims = None if find_dims is None else find_dims(key)
    return dims if dims is not None and dims.flop else None
