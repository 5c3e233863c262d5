"""bitsandbytes on the fake device. Its Python code runs, and the functions of its C library are unknown kernels."""

from __future__ import annotations

import ctypes
import sys
from typing import Any

import torch
from torch import Tensor

from geartrain.user_scripts.fake_cuda.fallbacks.unknown_kernels import launch_cuda_kernel


class _NativeFunction:
    """Takes raw addresses, so it looks for their tensors among the variables of its caller."""

    def __init__(self, name: str) -> None:
        self.__name__ = name

    def __call__(self, *arguments: Any) -> int:
        values = [argument.value if isinstance(argument, ctypes.c_void_p) else argument for argument in arguments]
        addresses = {value for value in values if type(value) is int and value}
        variables = sys._getframe(1).f_locals.values()
        tensors = [value for value in variables if isinstance(value, Tensor) and value.data_ptr() in addresses]
        if tensors and self.__name__ != "cprefetch":
            elementwise = "quant" in self.__name__ or "_grad" in self.__name__  # conversions and optimizers
            launch_cuda_kernel(f"bitsandbytes.{self.__name__}", tensors, elementwise)
        return 0  # success


class _NativeLibrary:
    compiled_with_cuda = True

    def __getattr__(self, name: str) -> _NativeFunction:
        if name.startswith("_"):
            raise AttributeError(name)
        return _NativeFunction(name)


def replace_native_library(cextension: Any) -> None:
    """Replace the C library, which ends the process if it finds no driver."""
    if torch.cuda.is_available():
        cextension.lib = _NativeLibrary()


def replace_paged_memory(functional: Any) -> None:
    """Keep the state of paged optimizers on the GPU. A real one moves it to the host only once the GPU is full."""

    def get_paged(*shape: int, dtype: torch.dtype = torch.float32, device: Any = "cuda") -> Tensor:
        tensor: Any = torch.empty(shape, dtype=dtype, device=device)
        tensor.is_paged = True
        tensor.page_deviceid = tensor.device.index
        paged: Tensor = tensor
        return paged

    functional.get_paged = get_paged
