"""`torch.autocast("cuda")`: operations run in the types that CUDA's autocast gives them.

PyTorch has kernels for this for its own devices only. These follow the same lists: products in the lower type, what
needs range in fp32, what mixes types in the widest.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

from geartrain.engines.simulated.fake_cuda.backend import NAME, core, registrar

KEY = "AutocastPrivateUse1"

LOWER = frozenset(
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
"""In the type that autocast was given."""

WIDEST = frozenset(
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
"""In the widest type among their arguments."""

ASKED = frozenset(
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
"""They take a type for their result: fp32 unless the script names one."""

NORMS = {"norm.Scalar": "ScalarOpt_dtype", "norm.ScalarOpt_dim": "ScalarOpt_dim_dtype"}
"""They do so in another form."""

BANNED = "binary_cross_entropy"

_excluded = core.DispatchKeySet(core.DispatchKey.AutocastPrivateUse1)
_WIDTH = {torch.bfloat16: 1, torch.float16: 1, torch.float32: 2}


class Autocast:
    """Casts what operations are given.

    Weights that are cast down are kept until autocast ends, as PyTorch does.
    """

    def __init__(self) -> None:
        self._cast: dict[int, tuple[weakref.ref[Tensor], Tensor]] = {}

    def register(self) -> None:
        """Give the kernels to the dispatcher, and let a switch for "cuda" switch them."""
        aten = registrar("aten")
        registrar("_").fallback(KEY, torch.library.fallthrough_kernel, False)
        for name in core._dispatch_get_all_op_names():
            if core._dispatch_has_kernel_for_dispatch_key(name, "AutocastCUDA"):
                short = name.removeprefix("aten::")
                aten.impl(short, KEY, self._kernel(short), False)
        core.set_autocast_enabled(NAME, torch.is_autocast_enabled("cuda"))  # a script may be in the middle of it
        for name in ("set_autocast_enabled", "set_autocast_dtype"):
            setattr(torch, name, _also_inside(getattr(torch, name)))
        clear = torch.clear_autocast_cache

        def clear_all() -> None:
            self._cast.clear()
            clear()

        torch.clear_autocast_cache = clear_all

    def _kernel(self, name: str) -> Callable[..., Any]:
        base, _, overload = name.partition(".")
        op: Any = None

        def run(*args: Any, **kwargs: Any) -> Any:
            nonlocal op
            if op is None:
                op = getattr(getattr(torch.ops.aten, base), NORMS.get(name, overload) or "default")
            with core._ExcludeDispatchKeyGuard(_excluded):
                return self._call(name, op, args, kwargs)

        return run

    def _call(self, name: str, op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if name == BANNED:
            raise RuntimeError(
                "torch.nn.functional.binary_cross_entropy and torch.nn.BCELoss are unsafe to autocast: use "
                "binary_cross_entropy_with_logits or torch.nn.BCEWithLogitsLoss"
            )
        if name in ASKED or name in NORMS:
            return _in_fp32(op, args, kwargs) if _eligible(args[0]) else op(*args, **kwargs)
        if name in LOWER:
            to = torch.get_autocast_dtype("cuda")
        elif name in WIDEST:
            types = [one.dtype for one in _flat((*args, *kwargs.values())) if _eligible(one)]
            to = max((torch.get_autocast_dtype("cuda"), *types), key=lambda dtype: _WIDTH.get(dtype, 2))
        else:
            to = torch.float32
        return op(*self.cast(args, to), **{key: self.cast(one, to) for key, one in kwargs.items()})

    def cast(self, value: Any, to: torch.dtype) -> Any:
        """Every tensor in it that autocast is for, in another type."""
        if isinstance(value, Tensor):
            return self._tensor(value, to) if _eligible(value) and value.dtype != to else value
        if isinstance(value, list | tuple):
            return [self.cast(one, to) for one in value]
        return value

    def _tensor(self, tensor: Tensor, to: torch.dtype) -> Tensor:
        keeps = to is not torch.float32 and tensor.dtype is torch.float32 and tensor.is_leaf and tensor.requires_grad
        if not keeps or not torch.is_autocast_cache_enabled() or tensor._is_view():
            return tensor.to(to)
        kept = self._cast.get(id(tensor))
        if kept is None or kept[0]() is not tensor:
            kept = self._cast[id(tensor)] = (weakref.ref(tensor), tensor.to(to))
        return kept[1]


def _in_fp32(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """With fp32 for the type of the result, unless the script names one."""
    place = next(i for i, argument in enumerate(op._schema.arguments) if argument.name == "dtype")
    if place >= len(args):
        kwargs = {"dtype": torch.float32} | {name: value for name, value in kwargs.items() if value is not None}
    elif args[place] is None:
        args = (*args[:place], torch.float32, *args[place + 1 :])
    return op(*args, **kwargs)


def _flat(values: Iterable[Any]) -> Iterable[Any]:
    for value in values:
        if isinstance(value, list | tuple):
            yield from _flat(value)
        else:
            yield value


def _eligible(value: Any) -> bool:
    return (
        isinstance(value, Tensor) and value.is_floating_point() and value.dtype is not torch.float64 and value.is_cuda
    )


def _also_inside(switch: Callable[..., None]) -> Callable[..., None]:
    """A switch of autocast, for "cuda" and for what the core calls it."""

    def both(*args: Any) -> None:
        switch(*args)
        if len(args) == 1 or args[0] == "cuda":  # the older form names no device, and means this one
            switch(NAME, *args[-1:])

    return both
