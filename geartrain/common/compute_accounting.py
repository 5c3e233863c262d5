"""Advancing a simulated rank's clock by the estimated time of its operators.

The simulated engine installs one `OpTimeAccumulator` per thread. On other engines these functions do nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from geartrain.common.op_cost import OpCost

if TYPE_CHECKING:
    from torch import Tensor, nn

COLLECTIVE_LAUNCH = OpCost("launch collective", 0.0, 0.0, num_kernels=0)
"""The simulated time that a GPU's host needs to launch a collective."""

HOST_SYNC = OpCost("synchronize", 0.0, 0.0, num_kernels=0)
"""Add this to the simulated time to make a GPU's host wait for the device, like `torch.cuda.synchronize`."""


class OpCostSequence:
    """Operator costs that are added to a simulated clock many times. Hashed by identity for fast caching."""

    __slots__ = ("items",)

    def __init__(self, items: tuple[OpCost, ...]) -> None:
        self.items = items


class OpTimeAccumulator(Protocol):
    """Interface that receives the FLOPs and bytes of a thread's operators, e.g. to advance a simulated clock."""

    def add_op_time(self, op_cost: OpCost) -> None: ...

    def add_op_times(self, op_costs: OpCostSequence) -> None:
        """Account for the FLOPs and bytes of several operators, in order."""

    def add_copy_time(self, target: Tensor, source: Tensor) -> None:
        """Account for `target.copy_(source)` without running it."""


class RegionCostCache(Protocol):
    """Cache of the operator costs of code that repeats exactly, which spares the simulator intercepting them."""

    def cached_region(self, key: Hashable) -> AbstractContextManager[None]: ...

    def run_repeated(self, compute: Callable[[], None], key: Hashable) -> None: ...

    def tracing_forward(self, model: nn.Module, key: Hashable) -> AbstractContextManager[None]: ...

    def run_backward(self, compute: Callable[[], None], loss: Tensor, gradient: Tensor) -> None: ...

    def pause_interception(self) -> bool:
        """Stop intercepting operators, unless something else needs to see them. Return whether this call did so."""

    def resume_interception(self) -> bool:
        """Undo `pause_interception`. Return whether there was something to undo."""


class _ThreadOpTimingState(threading.local):
    account: OpTimeAccumulator | None = None
    region_cache: RegionCostCache | None = None
    callback_handler: Callable[[Callable[[], None]], None] | None = None
    paused: bool = False
    is_inspecting: bool = False
    is_timing_forced: bool = False
    is_preempting: bool = False


_thread_state = _ThreadOpTimingState()


def add_simulated_op_time(op_cost: OpCost) -> None:
    """Advance the calling rank's simulated clock by an operator's estimated time, without running it."""
    if _thread_state.account is not None and not _thread_state.paused:
        _thread_state.account.add_op_time(op_cost)


def add_simulated_op_times(op_costs: OpCostSequence) -> None:
    """Advance the calling rank's simulated clock by the estimated time of each operator, in order."""
    if _thread_state.account is not None and not _thread_state.paused:
        _thread_state.account.add_op_times(op_costs)


def op_time_accumulator() -> OpTimeAccumulator | None:
    """Return the receiver of this thread's operator costs, or None outside a simulation."""
    return _thread_state.account


def is_on_simulated_device(tensor: Tensor) -> bool:
    """Return whether a device tensor's copy to or from the host takes no time unless the caller adds it."""
    return tensor.is_cpu or getattr(_thread_state.account, "ignores_transfers", False)


def set_op_time_accumulator(account: OpTimeAccumulator | None, region_cache: RegionCostCache | None = None) -> None:
    """Set the receiver of this thread's operator costs, and the cache for the costs of repeated code."""
    _thread_state.account = account
    _thread_state.region_cache = region_cache


def cache_op_costs(*key: Hashable) -> AbstractContextManager[None]:
    """Mark code that always runs the same operators for a given `key`, so the simulator can cache their costs.

    Values may differ between executions; operators and shapes may not. Simulated ranks then run nearly as fast as a
    plain training loop.
    """
    cache = _active_region_cache()
    return nullcontext() if cache is None else cache.cached_region(key)


def run_with_cached_costs(compute: Callable[[], None], *key: Hashable) -> None:
    """Like `cache_op_costs`, but the simulator may run `compute` on another core while other ranks continue.

    So `compute` must touch only this rank's tensors, and must not draw from a global random generator.
    """
    cache = _active_region_cache()
    if cache is None:
        compute()
    else:
        cache.run_repeated(compute, key)


def trace_forward(model: nn.Module, *key: Hashable) -> AbstractContextManager[None]:
    """Enclose forward passes of `model` and their `run_traced_backward`, so the simulator can detect repetitions.

    The enclosed code may do anything. `key` must determine what the parameters' `repeatable_hook`s do.
    """
    cache = _active_region_cache()
    return nullcontext() if cache is None else cache.tracing_forward(model, key)


def run_traced_backward(compute: Callable[[], None], loss: Tensor, gradient: Tensor) -> None:
    """Call `compute`, which runs `loss.backward(gradient)`. Inside `trace_forward`, its costs may be reused."""
    cache = _active_region_cache()
    if cache is None:
        compute()
    else:
        cache.run_backward(compute, loss, gradient)


def _active_region_cache() -> RegionCostCache | None:
    return None if _thread_state.paused else _thread_state.region_cache


def call_outside_cached_costs(callback: Callable[[], None]) -> None:
    """Call code that may vary or communicate from within code whose costs are cached, such as a backward pass.

    The simulator may delay the call until that code has finished. It still happens at the right virtual time.
    """
    if _thread_state.callback_handler is None:
        callback()
    else:
        _thread_state.callback_handler(callback)


@contextmanager
def redirect_callbacks_to(handler: Callable[[Callable[[], None]], None] | None) -> Iterator[None]:
    """Pass this thread's callbacks from `call_outside_cached_costs` to `handler`. With None, they are called."""
    previous = _thread_state.callback_handler
    _thread_state.callback_handler = handler
    try:
        yield
    finally:
        _thread_state.callback_handler = previous


def is_op_timing_active() -> bool:
    """Return whether this thread's operators currently advance a simulated or emulated clock."""
    return _thread_state.account is not None and not _thread_state.paused


def is_op_timing_paused() -> bool:
    """Return whether this thread's operators currently run without advancing the simulated clock."""
    return _thread_state.paused


@contextmanager
def untimed() -> Iterator[None]:
    """Run the enclosed code, such as evaluation, without advancing virtual time."""
    previous = _thread_state.paused
    _thread_state.paused = not _thread_state.is_timing_forced
    undo = _update_interception()
    try:
        yield
    finally:
        _thread_state.paused = previous
        if undo is not None:
            undo()


@contextmanager
def inspecting() -> Iterator[None]:
    """Like `untimed`, for a check that runs only in some steps. Reading a value does not wait for the device either."""
    previous = _thread_state.is_inspecting
    _thread_state.is_inspecting = True
    try:
        with untimed():
            yield
    finally:
        _thread_state.is_inspecting = previous


def is_inspecting() -> bool:
    """Return whether this thread is inside `inspecting`."""
    return _thread_state.is_inspecting


def _update_interception() -> Callable[[], bool] | None:
    """Intercept operators only while they are timed, since that is slow. Return what undoes the change, if any."""
    cache = _thread_state.region_cache
    if cache is None:
        return None
    if _thread_state.paused:
        return cache.resume_interception if cache.pause_interception() else None
    return cache.pause_interception if cache.resume_interception() else None


@contextmanager
def force_op_timing(enabled: bool = True) -> Iterator[None]:
    """Make the enclosed operators advance the simulated clock, even if nested code turns that off.

    With `enabled=False`, lift the effect of an enclosing call.
    """
    previous = _thread_state.is_timing_forced
    _thread_state.is_timing_forced = enabled
    try:
        yield
    finally:
        _thread_state.is_timing_forced = previous


@contextmanager
def preempting_compute() -> Iterator[None]:
    """Make the enclosed kernels of a background task delay the rank's other simulated compute by their duration.

    This models a high-priority stream on a busy device. Transfers and host-device copies still overlap with compute.
    """
    previous = _thread_state.is_preempting
    _thread_state.is_preempting = True
    try:
        yield
    finally:
        _thread_state.is_preempting = previous


def is_preempting_compute() -> bool:
    """Return whether the caller is inside `preempting_compute`."""
    return _thread_state.is_preempting


@contextmanager
def redirect_op_costs_to(account: OpTimeAccumulator | None) -> Iterator[None]:
    """Report the FLOPs and bytes of the enclosed operators to `account`, or discard them if it is None."""
    previous = _thread_state.account, _thread_state.region_cache, _thread_state.paused
    _thread_state.paused = False
    undo = _update_interception()
    _thread_state.account = account
    _thread_state.region_cache = None
    try:
        yield
    finally:
        _thread_state.account, _thread_state.region_cache, _thread_state.paused = previous
        if undo is not None:
            undo()


_Hook = TypeVar("_Hook", bound=Callable[..., Any])


def repeatable_hook(hook: _Hook) -> _Hook:
    """Declare that a gradient hook runs the same operators whenever the same backward pass repeats.

    It may touch only its own rank's tensors and draw no random numbers, except in `call_outside_cached_costs`.
    """
    vars(hook)["is_repeatable"] = True
    return hook


def is_repeatable_hook(hook: Callable[..., Any]) -> bool:
    """Return whether `hook` was declared with `repeatable_hook`."""
    return getattr(hook, "is_repeatable", False) is True


def copy_or_simulate_copy(target: Tensor, source: Tensor) -> None:
    """Run `target.copy_(source)`. For two meta tensors, only advance the simulated clock by the copy's time."""
    if not (target.is_meta and source.is_meta):
        target.copy_(source)
        return
    if _thread_state.account is not None and not _thread_state.paused:
        _thread_state.account.add_copy_time(target, source)
