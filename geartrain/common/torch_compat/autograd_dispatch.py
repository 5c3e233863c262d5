"""Access to PyTorch internals for dispatch modes, allocation profiling and the autograd engine."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from types import FunctionType
from typing import Any

import torch
from torch import Tensor, nn
from torch._C._distributed_c10d import Store as Store
from torch._C._profiler import _EventType
from torch._higher_order_ops.flex_attention import flex_attention, flex_attention_backward
from torch._ops import OpOverload as OpOverload
from torch._subclasses.fake_tensor import FakeTensor as FakeTensor
from torch.autograd.function import BackwardCFunction
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from torch.profiler import ProfilerActivity, profile
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves as tree_leaves
from torch.utils._pytree import tree_map as tree_map

from geartrain.common.torch_compat.compiler import disable_compile

TO_COPY_OP: Any = torch.ops.aten._to_copy.default
"""The operator behind `Tensor.to`, `cpu` and `cuda`."""

TENSOR_ITEM_OP: Any = torch.ops.aten._local_scalar_dense.default
"""The ATen op behind `Tensor.item()`, which blocks the host."""

SLOW_IMPORTS = ("torch._dynamo",)
"""Modules that PyTorch imports lazily in the first optimizer step, taking two seconds on a slow core.

Import them before forking, so that the workers do not each pay for it.
"""


class DispatchMode(TorchDispatchMode):
    """A `TorchDispatchMode` without PyTorch's Dynamo-disabling wrapper, which costs as much as a small op."""

    def __init__(self) -> None:
        base_init: Any = super().__init__
        base_init()

    def __init_subclass__(cls) -> None:
        disable_compile(cls)  # replaces that wrapper

    def is_innermost(self) -> bool:
        """Return whether this mode is active in the current thread, and no other was entered inside it."""
        depth = torch._C._len_torch_dispatch_stack()
        return depth > 0 and torch._C._get_dispatch_stack_at(depth - 1) is self

    def suspend(self) -> None:
        """Suspend this mode in the current thread until `reactivate` is called. It must be the innermost mode."""
        popped = torch._C._pop_torch_dispatch_stack(None)
        assert popped is self, "another dispatch mode was entered inside this one"

    def reactivate(self) -> None:
        """Reactivate this dispatch mode in the current thread after `suspend` suspended it."""
        torch._C._push_on_torch_dispatch_stack(self)

    def run_higher_order_op(self, operator: Any, args: Sequence[Any], kwargs: Any) -> Any:
        """Run a higher-order operator, such as `torch.cond`, with this mode active for the ops inside it."""
        if operator in (flex_attention, flex_attention_backward):
            with self:
                return operator.py_kernels[torch._C.DispatchKey.CompositeExplicitAutograd](*args, **kwargs)

        def wrap_callable(value: Any) -> Any:
            if not isinstance(value, FunctionType | nn.Module):
                return value

            def call(*args: Any, **kwargs: Any) -> Any:
                with self:
                    return value(*args, **kwargs)

            return call

        return operator(*map(wrap_callable, args), **kwargs)


def without_dispatch_modes() -> AbstractContextManager[None]:
    """Return a context manager that bypasses all dispatch modes in this thread."""
    guard: AbstractContextManager[None] = torch._C._DisableTorchDispatch()
    return guard


def disable_subclass_torch_function() -> AbstractContextManager[None]:
    """Return a context manager in which tensor subclasses' `__torch_function__` is not called."""
    guard: AbstractContextManager[None] = torch._C.DisableTorchFunctionSubclass()
    return guard


def record_cpu_allocations(run: Callable[[], object]) -> list[tuple[int, int]]:
    """Call `run` and return the address and bytes of this thread's CPU tensor allocations, in order.

    Frees have a negative size. Those on other threads, or of memory allocated before the call, are not included.
    """
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as profiler:
        run()
    kineto: Any = profiler.profiler
    events = list(kineto.kineto_results.experimental_event_tree())
    for event in events:  # also visits the events that it appends
        events.extend(event.children)
    events.sort(key=lambda event: event.start_time_ns)
    allocations = [event.extra_fields for event in events if event.tag == _EventType.Allocation]
    return [(allocation.ptr, allocation.alloc_size) for allocation in allocations]


# Autograd


def in_backward() -> bool:
    """Return whether this thread is running an autograd node or hook. False in end-of-backward callbacks."""
    return torch._C._current_graph_task_id() != -1 and torch._C._current_autograd_node() is not None


def next_autograd_sequence_nr() -> int:
    """Return the sequence number that this thread's next autograd node will get."""
    return int(torch._C._autograd._get_sequence_nr())


def run_backward(loss: Tensor, gradient: Tensor) -> None:
    """Run `loss.backward(gradient)` without checking that the two shapes match.

    PyTorch's check imports sympy, which takes half as long as importing PyTorch itself.
    """
    torch.autograd.graph._engine_run_backward(
        (loss,), (gradient,), False, False, (), allow_unreachable=True, accumulate_grad=True
    )


def at_end_of_backward(callback: Callable[[], None]) -> None:
    """Queue `callback` to run when the current backward pass ends. Callbacks run in the order queued."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def current_graph_task_id() -> int:
    """Return the id of the current backward pass, or -1 outside one. A nested backward pass has its own id."""
    return int(torch._C._current_graph_task_id())


def post_accumulate_grad_hooks(parameter: Tensor) -> Sequence[Callable[[Tensor], None]]:
    """Return the hooks registered with `register_post_accumulate_grad_hook`, in order."""
    hooks: Any = parameter._post_accumulate_grad_hooks
    return tuple(hooks.values()) if hooks else ()


def managed_by_fsdp(module: Any) -> bool:
    """Return whether FSDP1 or FSDP2 shards this module's parameters, directly or through a parent."""
    return bool(getattr(module, "_is_fsdp_managed_module", False))


def in_nested_backward() -> bool:
    """Return whether a Python autograd function started this backward pass, as in reentrant checkpointing."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code is BackwardCFunction.apply.__code__:
            return True
        frame = frame.f_back
    return False


def meta_flash_attention(
    q: Tensor, k: Tensor, v: Tensor, dropout: float, causal: bool, bias: Tensor | None = None
) -> Tensor:
    """Run CUDA's fused attention op on meta tensors and return its differentiable output."""
    if bias is None and q.shape[-1] == v.shape[-1]:
        outputs = torch.ops.aten._scaled_dot_product_flash_attention(q, k, v, dropout, causal)
    else:  # for a mask or latent attention, SDPA selects another kernel
        outputs = torch.ops.aten._scaled_dot_product_efficient_attention(q, k, v, bias, True, dropout, causal)
    out: Tensor = outputs[0]
    return out


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a pre-step or post-step hook is registered on `optimizer`."""
    return any(getattr(optimizer, name, None) for name in ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"))


def has_unmodified_step(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether `optimizer.step()` runs only the code of its class: no hook, and no wrapper but a scheduler's."""
    if has_step_hooks(optimizer) or _global_optimizer_pre_hooks or _global_optimizer_post_hooks:
        return False
    return "step" not in vars(optimizer) or hasattr(optimizer.step, "_wrapped_by_lr_sched")


def mark_optimizer_stepped(optimizer: torch.optim.Optimizer) -> None:
    """Silence a scheduler's warning that it is stepped before `optimizer`."""
    vars(optimizer)["_opt_called"] = True


def scale_tensors_in_place(tensors: list[Tensor], factor: float | Tensor) -> None:
    """Multiply tensors of one device in place by a scalar, with a fused kernel where there is one."""
    if tensors and isinstance(factor, Tensor):
        torch._foreach_mul_(tensors, factor.to(tensors[0].device, torch.promote_types(tensors[0].dtype, torch.float32)))
    elif tensors:
        torch._foreach_mul_(tensors, factor)


def hide_loader_worker_info(worker_id: int) -> None:
    """A `worker_init_fn` that makes `get_worker_info()` return None, so that a dataset does not shard itself."""
    torch.utils.data._utils.worker._worker_info = None


def sparse_stored_numel(tensor: torch.Tensor) -> int:
    """Return the number of values that a sparse COO tensor stores, without coalescing it."""
    return tensor._values().numel()


def without_function_modes() -> AbstractContextManager[None]:
    """Return a context that disables `__torch_function__`. In it, `untyped_storage` does not load a lazy weight."""
    guard: AbstractContextManager[None] = torch._C.DisableTorchFunction()
    return guard
