"""Hooks into `torch.compile`, including private APIs. Checked against PyTorch 2.10 to 2.16.

`disable_compile` and `disable_compile_for_package` keep Dynamo from tracing our process groups, clocks and dispatch
modes, which are called from compiled code.

`compiler_patches` reports compilation and the execution of fused kernels. Dispatch modes see library calls such as
matmuls, but not fused operations.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from types import CodeType, FunctionType
from typing import Any, TypeVar

from torch._C._dynamo import eval_frame
from torch.utils._python_dispatch import _disable_current_modes

CallableT = TypeVar("CallableT", bound=Callable[..., Any])


def disable_compile(target: CallableT) -> CallableT:
    """Decorator that makes `torch.compile` skip a function, or all methods of a class, and their callees."""
    for function in list(vars(target).values()) if isinstance(target, type) else [target]:
        if isinstance(function, FunctionType):
            _skip_code_in_dynamo(function.__code__)
            untyped: Any = function
            untyped._torchdynamo_disable = True  # checked when compiled code calls the function by name
    return target


def disable_compile_for_package(name: str) -> None:
    """Make `torch.compile` skip all functions in a package's imported modules, and their callees."""
    modules = [module for module_name, module in sys.modules.copy().items() if f"{module_name}.".startswith(f"{name}.")]
    for module in modules:
        for value in list(vars(module).values()):
            if getattr(value, "__module__", None) == module.__name__:
                for function in list(vars(value).values()) if isinstance(value, type) else [value]:
                    inner = getattr(function, "__func__", None) or getattr(function, "fget", None) or function
                    if isinstance(inner, FunctionType):
                        _skip_code_in_dynamo(inner.__code__)


def _skip_code_in_dynamo(code: CodeType) -> None:
    """Make Dynamo skip a code object and the functions nested in it."""
    actions: Any = eval_frame._FrameAction
    eval_frame.set_code_exec_strategy(code, eval_frame._FrameExecStrategy(actions.SKIP, actions.SKIP))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            _skip_code_in_dynamo(constant)


@dataclass(frozen=True, slots=True)
class KernelParameter:
    """A tensor argument of a fused kernel.

    Attributes:
        position: Index in the argument list.
        reads, writes: Whether the kernel reads or writes the tensor.
        indirectly_indexed: Whether it is accessed only through indices from another tensor, like an embedding table.
    """

    position: int
    reads: bool
    writes: bool
    indirectly_indexed: bool


KernelCallback = Callable[[Sequence[KernelParameter], Sequence[Any]], None]
"""Called after a fused kernel has run, with its parameter descriptions and arguments."""

ModulePatch = Callable[[Any], None]
"""A function that monkey-patches an imported PyTorch Python module for the rest of the process."""


def compiler_patches(
    context: Callable[[], AbstractContextManager[None]], on_kernel: KernelCallback
) -> dict[str, ModulePatch]:
    """Return the patches needed to observe `torch.compile`, keyed by the name of the module to patch.

    Args:
        context: Creates a context manager that is entered around each compilation.
        on_kernel: Called after each run of a fused kernel.
    """
    return {
        "torch._dynamo.callback": _patch_compile_context(context),
        "torch._inductor.config": _disable_compile_workers,
        "torch._inductor.codecache": _patch_kernel_loading(on_kernel),
    }


def compiled_call_patches(run_region: Callable[[Callable[[], Any], bool], Any]) -> dict[str, ModulePatch]:
    """Return the patch that makes each call of an Inductor-compiled function or module go through `run_region`.

    Its second argument says whether the compiled code is replayed as a CUDA graph, as with `mode="reduce-overhead"`.
    """

    def patch(module: Any) -> None:
        decorate = module.OptimizeContext.__call__

        def decorate_and_observe(context: Any, target: Any) -> Any:
            compiled = decorate(context, target)
            backend = _innermost_backend(context.callback)
            if not isinstance(compiled, FunctionType) or getattr(backend, "compiler_name", None) != "inductor":
                return compiled
            uses_cuda_graphs = bool(getattr(backend, "config", {}).get("triton.cudagraphs"))

            def call(*args: Any, **kwargs: Any) -> Any:
                return run_region(functools.partial(compiled, *args, **kwargs), uses_cuda_graphs)

            observed: Any = functools.wraps(compiled)(call)
            observed._torchdynamo_wrapper_id = id(observed)  # so that an enclosing region unwraps it
            return observed

        module.OptimizeContext.__call__ = decorate_and_observe

    return {"torch._dynamo.eval_frame": patch}


def allow_omitted_gradients() -> dict[str, ModulePatch]:
    """Let the `backward` of an autograd function omit trailing Nones if its `forward` ran in a compiled region.

    The compiler accepts that, so it must not fail where a region runs eagerly instead. Returns the patch to apply.
    """
    from torch.autograd.function import BackwardCFunction

    node_class: Any = BackwardCFunction
    apply = node_class.apply
    depth = 0

    def run_region(function: Callable[[], Any], _uses_cuda_graphs: bool) -> Any:
        nonlocal depth
        depth += 1
        try:
            return function()
        finally:
            depth -= 1

    def mark_node(node: Any) -> None:
        if depth:
            node.is_in_compiled_region = True

    def apply_and_pad(node: Any, *args: Any) -> Any:
        gradients = apply(node, *args)
        if not hasattr(node, "is_in_compiled_region"):
            return gradients
        gradients = gradients if isinstance(gradients, tuple) else (gradients,)
        omitted = node.needs_input_grad[len(gradients) :]
        return gradients if any(omitted) else gradients + (None,) * len(omitted)

    node_class.__init__ = mark_node
    node_class.apply = apply_and_pad
    return compiled_call_patches(run_region)


def _innermost_backend(callback: Any) -> Any:
    while hasattr(callback, "_torchdynamo_orig_backend"):
        callback = callback._torchdynamo_orig_backend
    return callback


def _patch_compile_context(context: Callable[[], AbstractContextManager[None]]) -> ModulePatch:
    """Return a patch that compiles inside `context` with dispatch modes disabled.

    PyTorch disables them itself, except for modules in DistributedDataParallel.
    """

    def patch(module: Any) -> None:
        handler = module.callback_handler
        install = handler.install_callbacks

        @contextmanager
        def install_callbacks(*args: Any, **kwargs: Any) -> Iterator[None]:
            with context(), _disable_current_modes(), install(*args, **kwargs):
                yield

        handler.install_callbacks = install_callbacks

    return patch


def _disable_compile_workers(module: Any) -> None:
    """Disable Inductor's worker processes, since other ranks compile at the same time."""
    module.compile_threads = 1


def _patch_kernel_loading(on_kernel: KernelCallback) -> ModulePatch:
    def patch(module: Any) -> None:
        cache = module.CppPythonBindingsCodeCache
        load = cache.load_pybinding_async.__func__

        def load_pybinding_async(cls: Any, types: Sequence[str], code: str, *args: Any, **kwargs: Any) -> Any:
            get = load(cls, types, code, *args, **kwargs)
            if cls is not cache:
                return get
            parameters = parse_kernel_parameters(code)
            return functools.cache(lambda: _with_kernel_callback(get(), parameters, on_kernel))

        cache.load_pybinding_async = classmethod(load_pybinding_async)

    return patch


def _with_kernel_callback(
    kernel: Callable[..., None], parameters: Sequence[KernelParameter], on_kernel: KernelCallback
) -> Callable[..., None]:
    @disable_compile
    def run(*args: Any) -> None:
        kernel(*args)
        on_kernel(parameters, args)

    return run


def parse_kernel_parameters(code: str) -> list[KernelParameter]:
    """Parse the tensor parameters of a fused kernel from its C++ source."""
    signature = re.search(r"\bkernel\(([^)]*)\)", code)
    parameters = []
    for position, text in enumerate(signature[1].split(",") if signature else ()):
        name = text.split()[-1]
        if "*" in text:
            index_exprs = [
                _first_cpp_expression(code[use.end() :]) for use in re.finditer(rf"\b{name}(?:\[| \+ )", code)
            ]
            indirectly_indexed = bool(index_exprs) and all(
                re.search(r"\btmp\d", index_expr) for index_expr in index_exprs
            )
            reads = "const" in text.split() or name.startswith("in_out")
            parameters.append(KernelParameter(position, reads, "const" not in text.split(), indirectly_indexed))
    return parameters


def _first_cpp_expression(code: str) -> str:
    """Return the leading expression of the C++ source `code`, taking nested parentheses into account."""
    depth = 0
    for position, char in enumerate(code):
        depth += (char == "(") - (char == ")")
        if depth == 0 and char in ")];,":
            return code[:position]
    return code
