"""Forward, backward and optimizer-step helpers shared by strategies that synchronize gradients."""

from __future__ import annotations

import math
from collections.abc import Hashable
from functools import partial
from typing import Any, TypeGuard

import torch
from torch import Tensor, nn, optim
from torch.optim import Optimizer

from geartrain.common.compute_accounting import (
    add_simulated_op_time,
    is_op_timing_active,
    run_traced_backward,
    run_with_cached_costs,
    untimed,
)
from geartrain.common.op_cost import host_optimizer_step_cost
from geartrain.common.torch_compat import has_step_hooks, run_backward
from geartrain.common.torch_compat.autograd_dispatch import has_unmodified_step

_REPEATABLE_OPTIMIZERS = frozenset(
    {optim.Adadelta, optim.Adagrad, optim.Adam, optim.Adamax, optim.AdamW, optim.NAdam, optim.RMSprop, optim.SGD}
)
"""Optimizers whose operators depend only on `_optimizer_step_key`. Those of RAdam, for one, change with the step."""


def optimizer_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all parameter groups, in order."""
    parameters = []
    for group in optimizer.param_groups:
        parameters.extend(group["params"])
    return parameters


def step_optimizer(optimizer: Optimizer) -> None:
    """Call `optimizer.step()`. The simulator may reuse the operator costs of an earlier step."""
    key = _optimizer_step_key(optimizer) if is_op_timing_active() else None
    if key is None:
        step_in_place(optimizer)
    else:
        run_with_cached_costs(partial(step_in_place, optimizer), optimizer, key)


def _optimizer_step_key(optimizer: Optimizer) -> Hashable | None:
    """Return what determines the operators of the next step, or None if that is not known."""
    if type(optimizer) not in _REPEATABLE_OPTIMIZERS or not has_unmodified_step(optimizer):
        return None
    key: list[Any] = []
    for group in optimizer.param_groups:
        for name, value in group.items():
            if isinstance(value, int | float):
                key += (name, value == 0)  # a weight decay or momentum of zero saves operators
            else:
                key += (name, type(value))
        for parameter in group["params"]:
            gradient = parameter.grad
            if gradient is None:
                continue
            if gradient.layout is not torch.strided:
                return None
            # The first step of a parameter also creates its state.
            key += (gradient.shape, gradient.dtype, len(optimizer.state.get(parameter, ())))
    return tuple(key)


def step_in_place(optimizer: Optimizer) -> None:
    """Call `optimizer.step()`, and keep each parameter in its memory even if the optimizer assigns to `p.data`.

    Strategies give optimizers views of shards, buckets and shared memory. An assignment would detach the parameter from
    those, and state that refers to `p.grad` would be overwritten by the next gradient.
    """
    match_parameter_strides(optimizer)
    # PyTorch's own optimizers always update in place.
    if type(optimizer).__module__.startswith("torch.optim.") and not has_step_hooks(optimizer):
        optimizer.step()
        return
    originals = {p: p.data for p in optimizer_parameters(optimizer) if _has_local_memory(p)}
    optimizer.step()
    with untimed(), torch.no_grad():
        for parameter, original in originals.items():
            was_reassigned = parameter.data_ptr() != original.data_ptr()
            # State must not alias memory that is about to be overwritten.
            reused_addresses = set()
            if _has_local_memory(parameter.grad):
                reused_addresses.add(parameter.grad.data_ptr())
            if was_reassigned:
                reused_addresses.add(original.data_ptr())
            state = optimizer.state.get(parameter, {})
            for key, value in state.items():
                if _has_local_memory(value) and value.data_ptr() in reused_addresses:
                    state[key] = value.clone()
            if was_reassigned:
                parameter.data = original.copy_(parameter)


def match_parameter_strides(optimizer: Optimizer) -> None:
    """Give gradients and optimizer state the memory format of their parameter, such as channels-last.

    Buckets and checkpoints hold contiguous tensors, and a fused optimizer pairs elements by their position in memory.
    """
    for parameter in optimizer_parameters(optimizer):
        if not _has_local_memory(parameter) or parameter.is_contiguous():
            continue
        parameter.grad = _with_strides_of(parameter, parameter.grad)
        state = optimizer.state.get(parameter, {})
        for key, value in state.items():
            state[key] = _with_strides_of(parameter, value)


def _with_strides_of(parameter: Tensor, value: Any) -> Any:
    if not _has_local_memory(value) or value.shape != parameter.shape or value.stride() == parameter.stride():
        return value
    with untimed():  # the cached cost of a step does not depend on strides
        return torch.empty_like(parameter, dtype=value.dtype, device=value.device).copy_(value)


def _has_local_memory(value: Any) -> TypeGuard[Tensor]:
    return type(value) in (Tensor, nn.Parameter) and value.layout is torch.strided and not value.is_meta


def step_optimizer_on_host(optimizer: Optimizer) -> None:
    """Step an optimizer whose parameters are in host memory, counting it as CPU time in a simulation."""
    with untimed():
        step_optimizer(optimizer)
    updated = [parameter for parameter in optimizer_parameters(optimizer) if parameter.grad is not None]
    param_bytes = sum(parameter.nbytes for parameter in updated)
    if not param_bytes:
        return
    state_bytes = 0
    for parameter in updated:
        for value in optimizer.state[parameter].values():
            if isinstance(value, Tensor) and value.dim() > 0:  # scalars are step counters
                state_bytes += value.nbytes
    add_simulated_op_time(host_optimizer_step_cost(param_bytes, state_bytes / param_bytes))


def weighted_backward(loss: Tensor, weight: float | Tensor) -> None:
    """Accumulate the gradient of `weight * loss` into the parameters."""
    # Simulations treat `ones_like` as the free seed of a plain `loss.backward()`; `full_like` costs a kernel.
    if isinstance(weight, Tensor):
        gradient = weight.to(loss.dtype)
    elif weight == 1:
        gradient = torch.ones_like(loss)
    else:
        gradient = torch.full_like(loss, weight)
    run_traced_backward(partial(run_backward, loss, gradient), loss, gradient)


def first_element(tensor: Tensor) -> Tensor:
    """Return a scalar view of the first element, also of a non-contiguous tensor such as a channels-last weight."""
    if tensor.is_complex():
        tensor = tensor.real
    return tensor.as_strided((), ())


def is_nonfinite(nonfinite_flag_param: Tensor) -> bool:
    """Return whether any worker's loss was NaN or infinite in the last step."""
    return not math.isfinite(first_element(nonfinite_flag_param.detach()).item())
