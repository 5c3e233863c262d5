"""Who sees operations, what they take from memory, and the autograd engine: start it, look into it, follow its end."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from types import FunctionType
from typing import Any

import torch
from torch import Tensor, nn
from torch._C._distributed_c10d import Store as Store
from torch._higher_order_ops.flex_attention import flex_attention, flex_attention_backward
from torch._ops import OpOverload as OpOverload
from torch._subclasses.fake_tensor import FakeTensor as FakeTensor
from torch.autograd.function import BackwardCFunction
from torch.profiler import ProfilerActivity, profile
from torch.utils._python_dispatch import TorchDispatchMode

from geartrain.common.torch_compat.compiler import never_compiled

READ_NUMBER: Any = torch.ops.aten._local_scalar_dense.default
"""What reads a number of a tensor, for which the host waits."""

SLOW_IMPORTS = ("torch._dynamo",)
"""What the first step of an optimizer loads (two seconds on a slow core): forked processes should have it already."""


class DispatchMode(TorchDispatchMode):
    """A dispatch mode that is called directly: PyTorch's guard against compilers takes as long as a small operation."""

    def __init__(self) -> None:
        make: Any = super().__init__
        make()

    def __init_subclass__(cls) -> None:
        never_compiled(cls)  # in place of that guard

    def hide(self) -> None:
        """See nothing more in this thread until `show`; for a mode that was entered last."""
        hidden = torch._C._pop_torch_dispatch_stack(None)
        assert hidden is self, "another mode was entered inside this one"

    def show(self) -> None:
        """See operations again."""
        torch._C._push_on_torch_dispatch_stack(self)

    def look_into(self, operator: Any, args: Sequence[Any], kwargs: Any) -> Any:
        """Run an operator that runs functions (`torch.cond`) or computes in Python, and see what is computed."""
        if operator in (flex_attention, flex_attention_backward):
            with self:
                return operator.py_kernels[torch._C.DispatchKey.CompositeExplicitAutograd](*args, **kwargs)

        def seen(value: Any) -> Any:
            if not isinstance(value, FunctionType | nn.Module):
                return value

            def call(*args: Any, **kwargs: Any) -> Any:
                with self:
                    return value(*args, **kwargs)

            return call

        return operator(*map(seen, args), **kwargs)


def without_dispatch() -> AbstractContextManager[None]:
    """Inside, operations go straight to their kernels: no dispatch mode of this thread sees them."""
    guard: AbstractContextManager[None] = torch._C._DisableTorchDispatch()
    return guard


def allocations(run: Callable[[], object]) -> list[int]:
    """Bytes that tensor operations of this thread take from the CPU's memory, and below zero give back, in order.

    What was there before is not counted when it is given back.
    """
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as taken:
        run()
    kineto: Any = taken.profiler
    events = [event for event in kineto.kineto_results.events() if event.name() == "[memory]"]
    return [int(event.nbytes()) for event in sorted(events, key=lambda event: int(event.start_ns()))]


# Autograd


def in_backward() -> bool:
    """Whether the calling thread is in a node of a running backward or a hook of one, not in a callback at its end."""
    return torch._C._current_graph_task_id() != -1 and torch._C._current_autograd_node() is not None


def is_composed(name: str) -> bool:
    """Whether an operation like "aten::linear" is made of others, which are what a device runs."""
    return bool(torch._C._dispatch_has_kernel_for_dispatch_key(name, "CompositeImplicitAutograd"))


def arrived(tensor: Tensor) -> Tensor:
    """A tensor whose collective has ended; `DTensor` returns some before that, which cannot be sent."""
    from torch.distributed._functional_collectives import AsyncCollectiveTensor

    return tensor.wait() if isinstance(tensor, AsyncCollectiveTensor) else tensor


def backward_with(loss: Tensor, gradient: Tensor) -> None:
    """`loss.backward(gradient)` for a gradient of the loss's shape.

    PyTorch would load sympy to compare the two shapes, which takes half as long as to load PyTorch itself.
    """
    torch.autograd.graph._engine_run_backward(
        (loss,), (gradient,), False, False, (), allow_unreachable=True, accumulate_grad=True
    )


def at_end_of_backward(callback: Callable[[], None]) -> None:
    """Call `callback` when the running backward has done its last node, before callbacks queued later than this."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def backward_number() -> int:
    """A number of the running backward; one that runs inside another has a number of its own."""
    return int(torch._C._current_graph_task_id())


def gradient_hooks(parameter: Tensor) -> Sequence[Callable[[Tensor], None]]:
    """What `register_post_accumulate_grad_hook` has registered, in order."""
    hooks: Any = parameter._post_accumulate_grad_hooks
    return tuple(hooks.values()) if hooks else ()


def managed_by_fsdp(module: Any) -> bool:
    """Whether FSDP, of either kind, shards the parameters of a module, wrapped itself or as a part of another."""
    return bool(getattr(module, "_is_fsdp_managed_module", False))


def in_nested_backward() -> bool:
    """Whether the running backward was started by an autograd function in Python, as re-entrant checkpoints do."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code is BackwardCFunction.apply.__code__:
            return True
        frame = frame.f_back
    return False


def flash_attention_shapes(q: Tensor, k: Tensor, v: Tensor, dropout: float, causal: bool) -> Tensor:
    """What the fused attention of CUDA devices returns for tensors on the meta device; autograd knows its backward."""
    out: Tensor = torch.ops.aten._scaled_dot_product_flash_attention(q, k, v, dropout, causal)[0]
    return out
