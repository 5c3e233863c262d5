"""What a kernel costs a device into which a compiler has fused operations.

flop    one per element of its largest tensor: such kernels wait for memory
bytes   every tensor once for reading and once for writing; what lies between the fused operations is not there
kernels one
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from geartrain.common.torch_compat.compiler import Parameter
from geartrain.perf.capture.op_cost import dtype_key
from geartrain.perf.compute.compute import Work

NAME = "compiled.fused"


def work_of_fused(parameters: Sequence[Parameter], arguments: Sequence[Any]) -> Work:
    """The work of one call of a fused kernel.

    Of a tensor that is looked up at places which another one names, as many elements count as the largest of the others
    has.
    """
    tensors: list[Tensor] = [arguments[parameter.position] for parameter in parameters]
    largest = max((t.numel() for t, p in zip(tensors, parameters, strict=True) if not p.looked_up), default=0)
    nbytes = 0
    for tensor, parameter in zip(tensors, parameters, strict=True):
        touched = min(tensor.numel(), largest) if parameter.looked_up else tensor.numel()
        nbytes += touched * tensor.element_size() * (parameter.reads + parameter.writes)
    floating = next((t.dtype for t in tensors if t.is_floating_point()), None)
    return Work(
        name=NAME,
        flop=float(largest),
        nbytes=float(nbytes),
        dtype="fp32" if floating is None else dtype_key(floating),
        key=(NAME, tuple(tuple(t.shape) for t in tensors), tuple(str(t.dtype).removeprefix("torch.") for t in tensors)),
    )
