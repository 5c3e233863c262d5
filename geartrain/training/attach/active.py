"""Which loops of this process have a strategy attached, and who else steps or wraps what is trained in them."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Any, Protocol

from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from geartrain.training.attach.detect_wrappers import exchanges, refused_wrapper
from geartrain.training.core.hooks import Attachment


class OpenLoop(Protocol):
    """A loop with a strategy in it."""

    attachment: Attachment

    def other_steps(self, optimizer: Optimizer) -> None:
        """Another optimizer than the attached one is about to step parameters of this loop."""
        ...


class OpenLoops:
    """Loops by the identity of what belongs to them, which their open blocks keep alive.

    While there are any, hooks that PyTorch has for all optimizers and all modules tell of those that a loop does not
    know: they are made by the user's program, maybe inside the block.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loops: dict[int, OpenLoop] = {}
        self._hooks: list[Any] = []

    def __contains__(self, thing: object) -> bool:
        return id(thing) in self._loops

    def of(self, thing: object) -> OpenLoop | None:
        """The loop that an optimizer, a parameter or a context belongs to."""
        return self._loops.get(id(thing))

    def enter(self, loop: OpenLoop, things: Iterable[object]) -> None:
        """A block begins."""
        with self._lock:
            if not self._hooks:
                self._hooks.append(register_optimizer_step_pre_hook(self._stepped))
                self._hooks.append(register_module_module_registration_hook(self._contained))
            self._loops.update((id(thing), loop) for thing in things)

    def leave(self, loop: OpenLoop) -> None:
        """A block ends."""
        with self._lock:
            self._loops = {key: other for key, other in self._loops.items() if other is not loop}
            if not self._loops:
                while self._hooks:
                    self._hooks.pop().remove()

    def _stepped(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if optimizer in self:
            return  # the loop has hooks of its own there
        parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
        for loop in {id(loop): loop for loop in map(self.of, parameters) if loop is not None}.values():
            loop.other_steps(optimizer)

    def _contained(self, module: nn.Module, name: str, part: nn.Module | None) -> None:
        if part is not None and exchanges(module) and any(parameter in self for parameter in part.parameters()):
            raise refused_wrapper(module)


LOOPS = OpenLoops()
"""Of this process; simulated ranks are threads of one."""
