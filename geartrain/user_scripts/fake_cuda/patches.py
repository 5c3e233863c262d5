"""Monkey patches for the parts of PyTorch's Python code that assume a real GPU."""

from __future__ import annotations

import ast
import contextlib
import functools
import sys
from collections.abc import Callable, Iterable
from typing import Any

import torch

from geartrain.common.errors import ScriptError
from geartrain.common.usercode.stack_frames import innermost_model_location, is_user_file
from geartrain.user_scripts.fake_cuda import pinned_memory, unsupported
from geartrain.user_scripts.fake_cuda.backend import BACKEND_NAME, kernel_registrar
from geartrain.user_scripts.fake_cuda.fallbacks.usage import report_fallback


def reject_multi_gpu_data_parallel() -> None:
    """Let `torch.nn.DataParallel` run on one GPU. It raises on several, for which it would need a thread each."""
    core: Any = torch._C

    def raise_unsupported(*args: Any) -> None:
        action = "spreads a model over several GPUs of one process, as nn.DataParallel does"
        suggestion = "use DistributedDataParallel, or simulate one worker if the job has one GPU"
        message = unsupported.unsupported_message(action, suggestion)
        if is_user_file(innermost_model_location(sys._getframe())[0]):
            raise unsupported.DataParallelError(message)
        raise unsupported.TooManyGpusError(message)  # a trainer does this only because it sees idle GPUs

    def scatter(tensor: torch.Tensor, devices: list[int], *chunking: Any) -> list[torch.Tensor]:
        if len(devices) > 1:
            raise_unsupported()
        return [tensor.cuda(devices[0])]

    def gather(tensors: list[torch.Tensor], dim: int, destination: int) -> torch.Tensor:
        return torch.cat([tensor.cpu() if destination < 0 else tensor.cuda(destination) for tensor in tensors], dim)

    core._scatter = scatter
    core._gather = gather
    for name in ("_broadcast", "_broadcast_coalesced", "_broadcast_out", "_scatter_out", "_gather_out"):
        setattr(core, name, raise_unsupported)


def reject_strided_nested_ops() -> None:
    """Make operators on strided nested GPU tensors raise. The jagged layout works.

    Their components are created in C++, where they cannot be relabeled. Call this once; the registration is permanent.
    """

    aten = kernel_registrar("aten")
    core = torch._C
    for name in core._dispatch_get_registrations_for_dispatch_key("NestedTensorCPU"):
        for key in ("NestedTensorPrivateUse1", "NestedTensorCUDA"):
            aten.impl(name.removeprefix("aten::"), key, _raise_nested_unsupported, False)


def reject_strided_nested_creation() -> None:
    """Reject creating a strided nested tensor on a GPU, which cannot be intercepted in C++."""
    core: Any = torch._C
    nested = core._nested
    original = nested.nested_tensor

    @functools.wraps(original)
    def nested_tensor(*args: Any, device: Any = None, **kwargs: Any) -> Any:
        if device is not None and torch.device(device).type != "cpu":
            _raise_nested_unsupported()
        return original(*args, device=device, **kwargs)

    nested.nested_tensor = nested_tensor


def _raise_nested_unsupported(*args: Any, **kwargs: Any) -> None:
    action = "has a nested tensor of the old layout on a GPU"
    suggestion = "make it with layout=torch.jagged"
    raise ScriptError(unsupported.unsupported_message(action, suggestion))


def call_before_backward(listener: Callable[[], None]) -> None:
    """Call `listener` before each backward pass, whether `backward` or `torch.autograd.grad` starts it."""
    graph: Any = torch.autograd.graph
    autograd: Any = torch.autograd
    run = graph._engine_run_backward

    @functools.wraps(run)
    def notify_and_run(*args: Any, **kwargs: Any) -> Any:
        listener()
        return run(*args, **kwargs)

    graph._engine_run_backward = autograd._engine_run_backward = notify_and_run


def disable_multithreaded_backward() -> None:
    """Run the backward pass in the calling thread, since the fake device has no autograd thread."""
    graph: Any = torch.autograd.graph
    autograd: Any = torch.autograd
    run = graph._engine_run_backward

    @functools.wraps(run)
    def run_single_threaded(*args: Any, **kwargs: Any) -> Any:
        with torch.autograd.set_multithreading_enabled(False):
            return run(*args, **kwargs)

    graph._engine_run_backward = autograd._engine_run_backward = run_single_threaded


def patch_ddp(distributed: Any) -> None:
    """Disable DDP's device timers and provide the pinned memory it needs to find unused parameters."""
    if not distributed.is_available():
        return
    distributed.Logger.set_runtime_stats_and_log = lambda logger: None
    reducer: Callable[..., Any] = distributed.Reducer

    def reduce(*args: Any, **kwargs: Any) -> Any:
        pinned_memory.enable_cpp_pinning()
        return reducer(*args, **kwargs)

    distributed.Reducer = reduce


def allow_cpu_synchronize() -> None:
    """Let `torch.cuda.synchronize` accept "cpu", which PowerSGD's hook passes if CUDA is available."""
    cuda: Any = torch.cuda
    synchronize = cuda.synchronize

    @functools.wraps(synchronize)
    def wait(device: Any = None) -> None:
        if getattr(device, "type", device) != "cpu":
            synchronize(device)

    cuda.synchronize = wait


def register_torchscript_builtins(names: Iterable[str]) -> None:
    """Register replaced `torch` functions with TorchScript, which looks builtins up by identity."""
    table: dict[int, str] | None = torch.jit._builtins._builtin_table
    if table is not None:  # else it will find the new ones
        table.update({id(getattr(torch, name)): f"aten::{name}" for name in names})


def translate_devices_in_torchscript() -> None:
    """Compile `x.is_cuda` and `device.type` to expressions that also count the fake device as CUDA."""
    frontend: Any = torch.jit.frontend
    build = frontend.ExprBuilder.build_Attribute
    original_build_call = frontend.ExprBuilder.build_Call

    def build_call(ctx: Any, expr: ast.Call) -> Any:
        vars(expr.func)["is_called"] = True  # `x.type(dtype)` is a method
        return original_build_call(ctx, expr)

    def build_attribute(ctx: Any, expr: ast.Attribute) -> Any:
        node = build(ctx, expr)
        owner = ast.unparse(expr.value)
        where = node.range()

        def call(target: Any, method: str, *texts: str) -> Any:
            arguments = [frontend.StringLiteral(where, text) for text in texts]
            return frontend.Apply(frontend.Select(target, frontend.Ident(where, method)), arguments, [])

        if expr.attr == "is_cuda" and owner != "self":
            return frontend.BinOp(
                ">=", call(frontend.build_expr(ctx, expr.value), "get_device"), frontend.Const(where, "0")
            )
        if expr.attr == "type" and not hasattr(expr, "is_called"):
            # Types are not known yet. The compiler keeps only the branch that applies.
            isinstance_name, str_name = (frontend.Var(frontend.Ident(where, name)) for name in ("isinstance", "str"))
            is_text = frontend.Apply(isinstance_name, [node, str_name], [])
            return frontend.TernaryIf(is_text, call(node, "replace", BACKEND_NAME, "cuda"), node)
        return node

    frontend.ExprBuilder.build_Attribute = staticmethod(build_attribute)
    frontend.ExprBuilder.build_Call = staticmethod(build_call)


def patch_profiler() -> None:
    """Let the profiler accept the CUDA activity without a warning. It records no GPU events or NVTX ranges."""
    profiler: Any = torch.autograd.profiler
    activities: Any = profiler.ProfilerActivity
    profiler._supported_activities = lambda: {activities.CPU, activities.CUDA}
    profiler.emit_nvtx = lambda *args, **kwargs: contextlib.nullcontext()


def patch_cudnn() -> None:
    """Report cuDNN as available, but never dispatch to it."""
    cudnn: Any = torch.backends.cudnn
    cudnn.is_available = lambda: True
    cudnn.version = lambda: 91002

    def is_acceptable(tensor: torch.Tensor) -> bool:
        if tensor.is_cuda:  # only recurrent layers ask
            report_fallback("cuDNN's RNNs (timed step by step, which overstates launches)")
        return False

    cudnn.is_acceptable = is_acceptable
