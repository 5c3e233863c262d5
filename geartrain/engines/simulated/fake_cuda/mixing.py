"""Tensors of several devices in one operation: refused where CUDA refuses them, with its message.

Only operations that certainly check are listed. Others, such as indexing a GPU's tensor by one of the CPU, pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

_POINTWISE = (
    "add sub rsub mul div true_divide remainder fmod floor_divide pow maximum minimum fmax fmin atan2 hypot copysign "
    "lerp addcmul addcdiv eq ne lt le gt ge logical_and logical_or logical_xor bitwise_and bitwise_or bitwise_xor "
    "where mse_loss smooth_l1_loss huber_loss binary_cross_entropy"
)
_OTHERS = (
    "mm addmm bmm baddbmm addbmm mv addmv dot vdot addr convolution embedding native_layer_norm native_group_norm "
    "native_batch_norm nll_loss_forward nll_loss2d_forward cat gather scatter scatter_add index_select index_add "
    "masked_select _scaled_dot_product_flash_attention _scaled_dot_product_efficient_attention"
)
CHECKED = frozenset((*_POINTWISE.split(), *_OTHERS.split()))
"""Names of operations, without the `_` of those that write into their first argument."""


def is_checked(name: str) -> bool:
    """Whether an operation like "aten::add_" wants all its tensors on one device."""
    return name.removeprefix("aten::").rstrip("_") in CHECKED


def check(args: Sequence[Any]) -> None:
    """RuntimeError for tensors on two devices. A single number on the CPU may go with any."""
    devices = []
    for one in args:
        for tensor in one if isinstance(one, list | tuple) else (one,):
            if isinstance(tensor, Tensor) and (tensor.dim() or tensor.get_device() >= 0):
                devices.append(tensor.device)
    different = [device for device in devices if device != devices[0]]
    if different:
        first, second = sorted((devices[0], different[0]), key=lambda device: device.type != "cuda")
        raise RuntimeError(
            f"Expected all tensors to be on the same device, but found at least two devices, {first} and {second}!"
        )
