"""A user's training loop as a node of an elastic job."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.hooks import RemovableHandle

from geartrain.common.errors import RunError, StrategyError
from geartrain.common.job_record import JobSpec
from geartrain.training.core.elastic import ElasticLoop, ElasticNode
from geartrain.training.core.stateful import on_devices_of


class ElasticUserLoop(ElasticLoop):
    """Counts the job's steps, and stops the loop once the node has left the job.

    Args:
        get_strategy: Returns the strategy, or None while it is being chosen. Until then, the node trains alone.

    Attributes:
        shared: The objects, such as schedulers, whose state a node that joins gets, in the order of their sharing.
        get_scaler: Returns the loop's gradient scaler if it must be equal on all nodes.
    """

    def __init__(
        self,
        node: ElasticNode,
        model: nn.Module,
        optimizer: Optimizer,
        get_strategy: Callable[[], object | None],
    ) -> None:
        super().__init__(model, [optimizer], JobSpec(strategy=""))
        self._get_strategy = get_strategy
        self.node = node
        self.shared: list[Any] = []
        self.get_scaler: Callable[[], Any] = lambda: None
        self._scaler_state: dict[str, Any] | None = None
        self._has_begun = False
        self._had_left = False  # at the end of the last step
        self._cleanup = ExitStack()
        self._input_hooks: list[RemovableHandle] = []
        self._begin_steps_at_forward()
        self._leave_on_sigterm()

    def _begin_steps_at_forward(self) -> None:
        """A strategy may open its round there. The loop may call any module, not only the whole model."""

        def on_forward(module: nn.Module, args: Any, kwargs: Any) -> None:  # a method would be copied with the model
            if self._input_hooks and module.training and torch.is_grad_enabled():
                self.begin_step()

        for module in self.model.modules():
            self._input_hooks.append(module.register_forward_pre_hook(on_forward, prepend=True, with_kwargs=True))

    def _remove_input_hooks(self) -> None:
        while self._input_hooks:
            self._input_hooks.pop().remove()

    def _leave_on_sigterm(self) -> None:
        """If the loop handles SIGTERM in order to save, do not keep it waiting for a long exchange."""
        previous = signal.getsignal(signal.SIGTERM)
        if not callable(previous) or threading.current_thread() is not threading.main_thread():
            return

        def on_signal(signum: int, frame: Any) -> None:
            self.node.leave()
            previous(signum, frame)

        signal.signal(signal.SIGTERM, on_signal)
        self._cleanup.callback(signal.signal, signal.SIGTERM, previous)

    def begin_step(self) -> None:
        """Call before a step communicates or updates anything. Raises `RunError` if the node has left the job."""
        if self._had_left:
            raise self._left_error()
        strategy = self._get_strategy()
        if strategy is None:
            return
        if not self._has_begun:
            self._begin(str(strategy))
        if self.node.begin_step() is None and self.node.has_left:
            raise self._left_error()

    def _begin(self, strategy: str) -> None:
        self._has_begun = True
        [optimizer] = self.optimizers
        if "initial_lr" in optimizer.param_groups[0] and not self.shared:
            raise StrategyError(
                "the optimizer has a scheduler, which on a node that joins later would start from the beginning\n"
                "  call geartrain.attached(optimizer).share(scheduler) before the first step"
            )
        if any(isinstance(item, ReduceLROnPlateau) for item in self.shared):
            raise StrategyError(
                "each node evaluates by itself, so ReduceLROnPlateau could give them different learning rates\n"
                "  use a schedule that follows the steps"
            )
        shared = ", ".join(type(item).__name__ for item in self.shared)
        self.spec = JobSpec(strategy=strategy, recipe={"optimizer": type(optimizer).__name__, "shared objects": shared})
        self.node.begin(self)  # only now, because the loop may have loaded a checkpoint inside the block

    def end_step(self) -> None:
        """Call after each step."""
        if self._has_begun:
            self.node.end_step()
        else:
            self.step += 1
        self._had_left = self.node.has_left

    def finish(self, finish_strategy: Callable[[], None]) -> None:
        """End the job. Raises `RunError` if the job was lost."""
        if not self._has_begun:
            self.begin_step()
        if not self._has_begun:
            raise RunError("the loop has ended before a strategy was chosen, so this node has trained alone; give ddp")
        self.node.finish(finish_strategy)
        if self.node.failure is not None and self.elastic.final_step is None:
            raise self._left_error()

    def _left_error(self) -> RunError:
        reason = self.node.failure or "it has received SIGTERM"
        return RunError(f"this node has left the job after step {self.step}: {reason}", step=self.step)

    def close(self) -> None:
        """Fall silent, and remove the hooks and the signal handler."""
        self.node.close()
        self._remove_input_hooks()
        self._cleanup.close()

    def state_dict(self) -> dict[str, Any]:
        scaler = self.get_scaler()
        return {
            **super().state_dict(),
            "shared": [item.state_dict() for item in self.shared],
            "scaler": None if scaler is None else scaler.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        for item, item_state in zip(self.shared, state["shared"], strict=True):
            item.load_state_dict(on_devices_of(item.state_dict(), item_state))
        self._scaler_state = state["scaler"]
        self.load_scaler_state()

    def load_scaler_state(self) -> None:
        """Give the scaler the state of the other nodes, which may have arrived before the loop first used it."""
        scaler = self.get_scaler()
        if scaler is not None and self._scaler_state:
            scaler.load_state_dict(self._scaler_state)
            self._scaler_state = None
