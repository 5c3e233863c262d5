"""Registry of the training loops in this process that have a strategy attached."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Protocol

from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from geartrain.attach.scaler import GradScalerHooks, ScaledLoop
from geartrain.attach.wrappers.detection import is_parallel_wrapper, wrapped_after_attach_error
from geartrain.core.gradients.backward import optimizer_parameters

if TYPE_CHECKING:
    from geartrain.common.torch_compat.loop_calls import ClipCall


class AttachedLoop(ScaledLoop, Protocol):
    """What PyTorch's global hooks report to a loop. `HookDispatcher` implements it.

    Attributes:
        thread: The thread that has attached the loop.
    """

    thread: threading.Thread

    def on_loss(self, loss: Tensor) -> None: ...

    def clipping(self, call: ClipCall) -> AbstractContextManager[None]: ...

    def on_other_optimizer_step(self, optimizer: Optimizer) -> None: ...


class AttachedLoopRegistry:
    """Maps optimizers, parameters and contexts, by identity, to the loop they belong to.

    The loops keep these objects alive. While any loop is registered, PyTorch's global optimizer and module hooks detect
    other optimizers and wrappers that touch its parameters, including those created after `attach`.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loops: dict[int, AttachedLoop] = {}
        self._hooks: list[Any] = []

    def __contains__(self, obj: object) -> bool:
        return id(obj) in self._loops

    def find_loop(self, obj: object) -> AttachedLoop | None:
        """Return the loop that an optimizer, parameter or context belongs to, or None."""
        return self._loops.get(id(obj))

    def loops_of_this_thread(self) -> set[AttachedLoop]:
        """Return the loops that the calling thread has attached."""
        with self._lock:
            return {loop for loop in self._loops.values() if loop.thread is threading.current_thread()}

    def register(self, loop: AttachedLoop, objects: Iterable[object]) -> None:
        """Register `loop` as the owner of `objects`."""
        with self._lock:
            if not self._hooks:
                self._hooks.append(register_optimizer_step_pre_hook(self._on_optimizer_step))
                self._hooks.append(register_module_module_registration_hook(self._on_submodule_registered))
                self._hooks.append(GradScalerHooks(self.find_loop, self.loops_of_this_thread))
            for obj in objects:
                self._loops[id(obj)] = loop

    def observe_calls(self) -> None:
        """Call the loops' `on_loss` and `clipping` from now on. Most jobs need neither."""
        from geartrain.common.torch_compat.loop_calls import LoopCallHooks

        with self._lock:
            if not any(isinstance(hook, LoopCallHooks) for hook in self._hooks):
                self._hooks.append(LoopCallHooks(self._on_backward, self._around_clip))

    def _on_backward(self, loss: Tensor) -> None:
        for loop in self.loops_of_this_thread():
            loop.on_loss(loss)

    @contextmanager
    def _around_clip(self, call: ClipCall) -> Iterator[None]:
        with ExitStack() as stack:
            for loop in self.loops_of_this_thread():
                stack.enter_context(loop.clipping(call))
            yield

    def unregister(self, loop: AttachedLoop) -> None:
        """Remove `loop` when its job ends."""
        with self._lock:
            self._loops = {key: other for key, other in self._loops.items() if other is not loop}
            if not self._loops:
                while self._hooks:
                    self._hooks.pop().remove()

    def _on_optimizer_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if optimizer in self:
            return  # an attached optimizer has its own hooks
        affected_loops = []
        for parameter in optimizer_parameters(optimizer):
            loop = self.find_loop(parameter)
            if loop is not None and loop not in affected_loops:
                affected_loops.append(loop)
        for loop in affected_loops:
            loop.on_other_optimizer_step(optimizer)

    def _on_submodule_registered(self, module: nn.Module, name: str, submodule: nn.Module | None) -> None:
        # `DataParallel` stays within this process. With two GPUs, the Trainer creates one for each evaluation.
        if submodule is None or not is_parallel_wrapper(module) or isinstance(module, nn.DataParallel):
            return
        if any(parameter in self for parameter in submodule.parameters()):
            raise wrapped_after_attach_error(module)


ATTACHED_LOOPS = AttachedLoopRegistry()
"""Process-wide registry of the training loops with an attached strategy. Simulated ranks, as threads, share it."""
