"""Raises CUDA's error when an operator mixes tensors from different devices.

Only operators known to check this are listed. Others, such as indexing a GPU tensor with a CPU tensor, are allowed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

_POINTWISE_OPS = (
    "add sub rsub mul div true_divide remainder fmod floor_divide pow maximum minimum fmax fmin atan2 hypot copysign "
    "lerp addcmul addcdiv eq ne lt le gt ge logical_and logical_or logical_xor bitwise_and bitwise_or bitwise_xor "
    "where mse_loss smooth_l1_loss huber_loss binary_cross_entropy"
)
_NON_POINTWISE_OPS = (
    "mm addmm bmm baddbmm addbmm mv addmv dot vdot addr convolution embedding native_layer_norm native_group_norm "
    "native_batch_norm nll_loss_forward nll_loss2d_forward cat gather scatter scatter_add index_select index_add "
    "masked_select _scaled_dot_product_flash_attention _scaled_dot_product_efficient_attention"
)
SAME_DEVICE_OPS = frozenset((*_POINTWISE_OPS.split(), *_NON_POINTWISE_OPS.split()))
"""Operators that need all tensors on one device, named without the in-place `_` suffix."""


def requires_same_device(name: str) -> bool:
    """Return whether an operator such as "aten::add_" needs all its tensors on one device."""
    return name.removeprefix("aten::").rstrip("_") in SAME_DEVICE_OPS


def check_same_device(args: Sequence[Any]) -> None:
    """Raise `RuntimeError` if the tensors are on different devices. CPU scalars are exempt."""
    devices = []
    for arg in args:
        for tensor in arg if isinstance(arg, list | tuple) else (arg,):
            if isinstance(tensor, Tensor) and (tensor.dim() or tensor.get_device() >= 0):
                devices.append(tensor.device)
    different = [device for device in devices if device != devices[0]]
    if different:
        first, second = sorted((devices[0], different[0]), key=lambda device: device.type != "cuda")
        raise RuntimeError(
            f"Expected all tensors to be on the same device, but found at least two devices, {first} and {second}!"
        )
