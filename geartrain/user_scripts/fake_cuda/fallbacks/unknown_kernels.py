"""Kernels that a script brings along in Triton or CUDA C++. They can be built, but cannot compute.

A launch raises, unless a runner is installed that needs no values; see `shapes_only/unknown_kernels.py`.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

import torch
from torch import Tensor

from geartrain.common.errors import ScriptError
from geartrain.common.options import Option
from geartrain.user_scripts.fake_cuda.unsupported import unsupported_message

KernelRunner = Callable[[Sequence[Tensor], Sequence[Tensor], bool], None]
"""Takes the tensors that a kernel only reads, those that it writes, and whether it is known to be elementwise."""

_runners: list[KernelRunner] = []


def set_unknown_kernel_runner(runner: KernelRunner) -> None:
    """Have `runner` stand in for every later launch in this process."""
    _runners[:] = [runner]


def launch_unknown_kernel(
    description: str, read: Iterable[Any], written: Iterable[Any], elementwise: bool = False
) -> None:
    """Launch a kernel, given its arguments. Raises `ScriptError` if the simulation computes values."""
    if not _runners:
        suggestion = f"use {Option('shapes_only', True)}, which guesses its time, or PyTorch's own operations"
        raise ScriptError(unsupported_message(f"launches {description}", suggestion))
    outputs = _distinct_tensors(written)
    inputs = [tensor for key, tensor in _distinct_tensors(read).items() if key not in outputs]
    _runners[0](inputs, list(outputs.values()), elementwise)


def _distinct_tensors(values: Iterable[Any]) -> dict[int, Tensor]:
    tensors: dict[int, Tensor] = {}
    for value in values:
        if isinstance(value, list | tuple):
            tensors |= _distinct_tensors(value)
            continue
        tensor = value if isinstance(value, Tensor) else getattr(value, "base", None)  # Triton's descriptors
        if isinstance(tensor, Tensor):
            tensors[id(tensor)] = tensor
    return tensors


def launch_cuda_kernel(name: str, arguments: Iterable[Any], elementwise: bool = False) -> None:
    """C++ is not analyzed. Floating-point tensors may be results; integers are taken to be indices, which must last."""
    tensors = _distinct_tensors(arguments).values()
    results = [tensor for tensor in tensors if tensor.is_floating_point()]
    launch_unknown_kernel(f"the CUDA kernel {name}", tensors, results, elementwise)


class _CompiledKernel:
    """What `torch.cuda._compile_kernel` returns."""

    def __init__(self, kernel_source: str, kernel_name: str, *args: Any, **kwargs: Any) -> None:
        self._name = kernel_name

    def __call__(self, grid: Any = None, block: Any = None, args: Any = None, *more: Any, **options: Any) -> None:
        launch_cuda_kernel(self._name, args or ())

    def set_shared_memory_config(self, shared_mem_bytes: int) -> None:
        return


class _UnknownResult:
    """What a function of an extension returns. Most fill tensors of the caller, who then ignores this."""

    def __init__(self, name: str) -> None:
        self._name = name

    def _raise(self, *args: Any) -> NoReturn:
        action = f"uses what the CUDA extension's function {self._name} returns"
        raise ScriptError(unsupported_message(action, "make it a custom operator with a fake implementation"))

    __getattr__ = __getitem__ = __iter__ = __bool__ = __add__ = __radd__ = __mul__ = __rmul__ = _raise

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> NoReturn:
        results = [argument for argument in args if isinstance(argument, cls)]
        (results[0] if results else cls("called here"))._raise()


class CudaExtension(ModuleType):
    """An extension that was not compiled. It has every function."""

    def __getattr__(self, name: str) -> Callable[..., _UnknownResult]:
        if name.startswith("__"):
            raise AttributeError(name)

        def launch(*args: Any, **kwargs: Any) -> _UnknownResult:
            launch_cuda_kernel(f"{self.__name__}.{name}", (*args, *kwargs.values()))
            return _UnknownResult(name)

        return launch


def _make_extension(name: str, sources: Iterable[str]) -> CudaExtension:
    for source in sources:
        for namespace in re.findall(r"TORCH_LIBRARY\(\s*(\w+)", source):
            setattr(torch.ops, name if namespace == "TORCH_EXTENSION_NAME" else namespace, CudaExtension(namespace))
    sys.modules.setdefault(name, CudaExtension(name))  # some callers import it by name afterwards
    return CudaExtension(name)


def _as_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]


def patch_cpp_extension(module: Any) -> None:
    """Make `load` and `load_inline` skip the compiler if there are CUDA sources. Plain C++ is compiled as usual."""
    original_load = module.load
    original_load_inline = module.load_inline

    def load(name: str, sources: Any, *args: Any, **kwargs: Any) -> Any:
        paths = [Path(source) for source in _as_list(sources)]
        if not any(path.suffix == ".cu" for path in paths):
            return original_load(name, sources, *args, **kwargs)
        return _make_extension(name, [path.read_text(encoding="utf-8", errors="replace") for path in paths])

    def load_inline(name: str, cpp_sources: Any, cuda_sources: Any = None, *args: Any, **kwargs: Any) -> Any:
        if not cuda_sources:
            return original_load_inline(name, cpp_sources, cuda_sources, *args, **kwargs)
        return _make_extension(name, [*_as_list(cpp_sources or []), *_as_list(cuda_sources)])

    module.load = load
    module.load_inline = load_inline


def patch_kernel_compiler(cuda: Any) -> None:
    """Replace `torch.cuda`'s compiler of single kernels, which needs NVRTC and a driver."""
    cuda._compile_kernel = _CompiledKernel
