"""CUDA's autocast for tensors that are not on a real GPU, such as meta tensors.

PyTorch has autocast kernels only for its built-in devices. These follow CUDA's lists: matmuls run in lower precision,
range-sensitive operators in fp32, and mixed-dtype operators in the widest dtype.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

LOWER_PRECISION_OPS = frozenset(
    [
        "_convolution",
        "_convolution.deprecated",
        "conv1d",
        "conv2d",
        "conv3d",
        "conv_tbc",
        "conv_transpose1d",
        "conv_transpose2d.input",
        "conv_transpose3d.input",
        "convolution",
        "prelu",
        "addmm",
        "addmv",
        "addr",
        "matmul",
        "einsum",
        "mm",
        "mv",
        "linalg_vecdot",
        "linear",
        "addbmm",
        "baddbmm",
        "bmm",
        "chain_matmul",
        "linalg_multi_dot",
        "_thnn_fused_lstm_cell",
        "_thnn_fused_gru_cell",
        "lstm_cell",
        "gru_cell",
        "rnn_tanh_cell",
        "rnn_relu_cell",
        "_scaled_dot_product_flash_attention",
        "scaled_dot_product_attention",
        "cudnn_convolution",
        "cudnn_convolution_transpose",
    ]
)
"""Operators that run in the autocast dtype."""

PROMOTE_OPS = frozenset(
    [
        "addcdiv",
        "addcmul",
        "atan2",
        "bilinear",
        "cross",
        "dot",
        "vdot",
        "grid_sampler",
        "index_put",
        "tensordot",
        "scatter_add",
    ]
)
"""Operators that run in the widest dtype among their arguments."""

FP32_DTYPE_ARG_OPS = frozenset(
    [
        "prod",
        "prod.dim_int",
        "softmax.int",
        "log_softmax.int",
        "cumprod",
        "cumsum",
        "linalg_vector_norm",
        "linalg_matrix_norm",
        "linalg_matrix_norm.str_ord",
        "sum",
        "sum.dim_IntList",
    ]
)
"""Operators whose `dtype` argument defaults to fp32 under autocast."""

NORM_DTYPE_OVERLOADS = {"norm.Scalar": "ScalarOpt_dtype", "norm.ScalarOpt_dim": "ScalarOpt_dim_dtype"}
"""Maps each `norm` overload to its counterpart that takes a `dtype` argument."""

BANNED_OP = "binary_cross_entropy"

META_AUTOCAST_DEVICE = "ipu"
"""The meta device has neither autocast settings nor a dispatch key for them, so it borrows those of this device."""

_core: Any = torch._C
_DTYPE_ORDER = {torch.bfloat16: 1, torch.float16: 1, torch.float32: 2}
_libraries: list[Any] = []  # a library's kernels are removed when it is freed


class CudaAutocast:
    """Casts operator arguments according to CUDA's autocast rules.

    As in PyTorch, downcast weights stay in `cast_cache` until the autocast region ends.

    Args:
        key: The dispatch key of the kernels.
        device_type: The device whose autocast dtype applies.
        is_on_device: Selects the tensors that are cast.
    """

    def __init__(self, key: str, device_type: str, is_on_device: Callable[[Tensor], bool]) -> None:
        self.cast_cache: dict[int, tuple[weakref.ref[Tensor], Tensor]] = {}
        self.dispatch_keys = _core.DispatchKeySet(getattr(_core.DispatchKey, key))
        self._key = key
        self._device_type = device_type
        self._is_on_device = is_on_device

    def register(self) -> None:
        """Register the kernels for the rest of the process."""
        aten: Any = torch.library.Library("aten", "IMPL")
        others: Any = torch.library.Library("_", "IMPL")
        _libraries.extend((aten, others))
        others.m.fallback(self._key, torch.library.fallthrough_kernel, False)
        for name in ops_with_autocast_rule("aten"):
            aten.m.impl(name, self._key, self._make_kernel(name), False)

    def _is_eligible(self, value: Any) -> bool:
        is_float = isinstance(value, Tensor) and value.is_floating_point() and value.dtype is not torch.float64
        return is_float and self._is_on_device(value)

    def _make_kernel(self, name: str) -> Callable[..., Any]:
        base, _, overload = name.partition(".")
        op: Any = None

        def run(*args: Any, **kwargs: Any) -> Any:
            nonlocal op
            if op is None:
                op = getattr(getattr(torch.ops.aten, base), NORM_DTYPE_OVERLOADS.get(name, overload) or "default")
            with _core._ExcludeDispatchKeyGuard(self.dispatch_keys):
                return self._call_with_casts(name, op, args, kwargs)

        return run

    def _call_with_casts(self, name: str, op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if name == BANNED_OP:
            raise RuntimeError(
                "torch.nn.functional.binary_cross_entropy and torch.nn.BCELoss are unsafe to autocast: use "
                "binary_cross_entropy_with_logits or torch.nn.BCEWithLogitsLoss"
            )
        if name in FP32_DTYPE_ARG_OPS or name in NORM_DTYPE_OVERLOADS:
            return _call_with_fp32_output(op, args, kwargs) if self._is_eligible(args[0]) else op(*args, **kwargs)
        if name in LOWER_PRECISION_OPS:
            target_dtype = torch.get_autocast_dtype(self._device_type)
        elif name in PROMOTE_OPS:
            types = [item.dtype for item in tree_leaves((args, kwargs)) if self._is_eligible(item)]
            target_dtype = max(
                (torch.get_autocast_dtype(self._device_type), *types), key=lambda dtype: _DTYPE_ORDER.get(dtype, 2)
            )
        else:
            target_dtype = torch.float32
        return op(
            *self.cast(args, target_dtype), **{key: self.cast(item, target_dtype) for key, item in kwargs.items()}
        )

    def cast(self, value: Any, target_dtype: torch.dtype) -> Any:
        """Cast every autocast-eligible tensor in `value` to `target_dtype`."""
        if self._is_eligible(value) and value.dtype != target_dtype:
            return self._cast_tensor(value, target_dtype)
        if isinstance(value, list | tuple):
            return [self.cast(item, target_dtype) for item in value]
        return value

    def _cast_tensor(self, tensor: Tensor, target_dtype: torch.dtype) -> Tensor:
        cacheable = (
            target_dtype is not torch.float32
            and tensor.dtype is torch.float32
            and tensor.is_leaf
            and tensor.requires_grad
        )
        if not cacheable or not torch.is_autocast_cache_enabled() or tensor._is_view():
            return tensor.to(target_dtype)
        cached = self.cast_cache.get(id(tensor))
        if cached is None or cached[0]() is not tensor:
            cached = self.cast_cache[id(tensor)] = (weakref.ref(tensor), tensor.to(target_dtype))
        return cached[1]


def ops_with_autocast_rule(namespace: str) -> list[str]:
    """Return the operators of a namespace whose arguments autocast converts on CUDA."""
    names = _core._dispatch_get_registrations_for_dispatch_key("AutocastCUDA")
    return [name.removeprefix(f"{namespace}::") for name in names if name.startswith(f"{namespace}::")]


def _call_with_fp32_output(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Call `op` with `dtype=torch.float32`, unless the caller specified a dtype."""
    dtype_index = next(i for i, argument in enumerate(op._schema.arguments) if argument.name == "dtype")
    if dtype_index >= len(args):
        kwargs = {"dtype": torch.float32} | {name: value for name, value in kwargs.items() if value is not None}
    elif args[dtype_index] is None:
        args = (*args[:dtype_index], torch.float32, *args[dtype_index + 1 :])
    return op(*args, **kwargs)


@cache
def _meta_kernels() -> CudaAutocast:
    kernels = CudaAutocast("AutocastIPU", META_AUTOCAST_DEVICE, lambda tensor: tensor.is_meta)
    kernels.register()
    return kernels


class _AutocastWithMeta(torch.autocast):
    """Accepts the meta device, for models that turn autocast off on the device of their tensors."""

    def __init__(self, device_type: str, *args: Any, **kwargs: Any) -> None:
        super().__init__(META_AUTOCAST_DEVICE if device_type == "meta" else device_type, *args, **kwargs)


@contextmanager
def meta_autocast(dtype: torch.dtype | None) -> Iterator[None]:
    """Treat meta tensors as `torch.autocast("cuda", dtype)` treats those of a GPU. None leaves autocast off."""
    kernels = _meta_kernels()
    original = torch.autocast
    vars(torch)["autocast"] = _AutocastWithMeta
    try:
        with (
            torch.autocast("meta", dtype, enabled=dtype is not None),
            _core._IncludeDispatchKeyGuard(_core.DispatchKey.AutocastIPU),
        ):
            yield
    finally:
        vars(torch)["autocast"] = original
        kernels.cast_cache.clear()
