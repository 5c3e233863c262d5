"""Makes the fake CUDA device accept the dtypes that CUDA accepts, where they differ from the CPU's.

The differences are in a table that is derived from PyTorch's operator database. CUDA rejects some dtypes that the CPU
computes with, such as integers in a matmul. Others have only a CUDA kernel, and the CPU computes in a wider dtype.
"""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Sequence
from functools import cache, partial
from importlib import resources
from typing import Any

import numpy as np
import torch
from torch import Tensor

TABLE_FILE = "operator_dtypes.toml"
FFT_OPS = [f"fft_{kind}fft{dims}" for kind in ("", "i", "r", "ir", "h", "ih") for dims in ("", "2", "n")]

_LISTED_LIKE = {
    "_upsample_bicubic2d_aa": "_upsample_bilinear2d_aa",
    "_upsample_bicubic2d_aa_backward": "_upsample_bilinear2d_aa_backward",
}
"""Operators that the database leaves out, and listed ones that share their CUDA kernel."""

_PRODUCTS = ("mm", "addmm", "bmm", "baddbmm", "convolution", "convolution_backward")

_WIDER_DTYPES = {
    torch.float16: torch.float32,
    torch.bfloat16: torch.float32,
    torch.complex32: torch.complex64,
    torch.bool: torch.uint8,
    **dict.fromkeys((torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64), torch.float64),
}


def table_key(op_name: str) -> str:
    """Return the name under which all variants of an operator are listed, such as "addmm" for "aten::addmm_.out"."""
    name = op_name.removeprefix("aten::").partition(".")[0]
    return name if name.endswith("__") else name.removesuffix("_")


def deciding_dtype(args: Sequence[Any]) -> torch.dtype | None:
    """Return the dtype that selects an operator's kernel, or None if it has no tensor with elements to compute on."""
    if args and isinstance(args[0], Tensor) and args[0].numel():
        return args[0].dtype
    return None


def with_cuda_dtypes(op: Any, kernel: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the CPU kernel of an operator, so that it accepts the dtypes that CUDA's does."""
    name = table_key(op.name())
    rejected = _dtypes_in_table("rejected", name)
    widened = _dtypes_in_table("widened", _LISTED_LIKE.get(name, name))
    if not (rejected or widened):
        return kernel

    def run(*args: Any, **kwargs: Any) -> Any:
        dtype = deciding_dtype(args)
        # Inputs of several dtypes are promoted first, and the database says nothing about those.
        if dtype in rejected and all(arg.dtype is dtype for arg in args if isinstance(arg, Tensor)):
            raise NotImplementedError(f'"{name}" is not implemented for {dtype} on CUDA, although it is on the CPU')
        if dtype is not None and dtype in widened:
            return compute_in_wider_dtype(op, kernel, dtype, args, kwargs)
        return kernel(*args, **kwargs)

    return run


def with_fp32_products(op: Any, kernel: Callable[..., Any]) -> Callable[..., Any]:
    """If `op` is a matrix product or a convolution, let its CPU kernel sum 16-bit floats in fp32, as a GPU does.

    On a CPU without instructions for those dtypes, that was 15 to 30 times as fast.
    """
    if op.name().removeprefix("aten::") not in _PRODUCTS:
        return kernel

    def run(*args: Any, **kwargs: Any) -> Any:
        dtypes = {arg.dtype for arg in args if isinstance(arg, Tensor)}
        if dtypes in ({torch.float16}, {torch.bfloat16}):  # mixed dtypes must still raise
            return compute_in_wider_dtype(op, kernel, dtypes.pop(), args, kwargs)
        return kernel(*args, **kwargs)

    return run


def fft(op: Any, signal: Tensor, *args: Any) -> Any:
    """Run one of `FFT_OPS`, whose C++ code accepts half precision only on real CUDA. cuFFT then needs powers of two."""
    kernel = partial(op._op_dk, torch.DispatchKey.CompositeImplicitAutograd)
    if signal.dtype not in (torch.float16, torch.complex32):
        return kernel(signal, *args)
    result = compute_in_wider_dtype(op, kernel, signal.dtype, (signal, *args), {})
    sizes = args[0] if args else None
    if sizes is None:
        dims = args[1] if len(args) > 1 else op._schema.arguments[2].default_value
        sizes = np.maximum(signal.shape, result.shape)[dims]  # a one-sided spectrum is shorter than its signal
    if any(int(size).bit_count() != 1 for size in np.ravel(sizes)):
        raise RuntimeError(f"in half precision, cuFFT only supports sizes that are powers of two, but got {sizes}")
    return result


def compute_in_wider_dtype(
    op: Any, kernel: Callable[..., Any], dtype: torch.dtype, args: Sequence[Any], kwargs: dict[str, Any]
) -> Any:
    """Call the `kernel` of `op` on wider copies of the tensors of `dtype`, and convert its results back."""
    wider = _WIDER_DTYPES.get(dtype, dtype)
    originals = {}

    def widen(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [widen(item) for item in value]
        if isinstance(value, Tensor) and value.dtype is dtype:
            copy = value.to(wider)
            originals[id(copy)] = value
            return copy
        return wider if value is dtype else value

    def narrow(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return type(value)([narrow(item) for item in value])
        if not isinstance(value, Tensor):
            return value
        if id(value) in originals:  # it was written in place, or as `out`
            return originals[id(value)]
        if value.dtype is wider:
            return value.to(dtype)
        if dtype.is_complex and value.dtype is wider.to_real():
            return value.to(dtype.to_real())
        if dtype is torch.float16 and value.dtype is torch.complex64:
            return value.to(torch.complex32)
        return value

    wide_args = widen(args)
    wide_kwargs = {name: widen(value) for name, value in kwargs.items()}
    result = kernel(*wide_args, **wide_kwargs)
    names = [argument.name for argument in op._schema.arguments]
    values = dict(zip(names, wide_args, strict=False)) | wide_kwargs
    for argument in op._schema.arguments:
        written: Any = values.get(argument.name)
        if argument.is_write and id(written) in originals:
            originals[id(written)].resize_(written.shape).copy_(written)
    return narrow(result)


def _dtypes_in_table(section: str, name: str) -> frozenset[torch.dtype]:
    return frozenset(getattr(torch, dtype) for dtype in _load_table()[section].get(name, ()))


@cache
def _load_table() -> dict[str, dict[str, list[str]]]:
    return tomllib.loads(resources.files(__package__).joinpath(TABLE_FILE).read_text("utf-8"))
