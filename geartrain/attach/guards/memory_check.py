"""Refuses a user's loop that cannot fit into this machine's memory, before its first update.

Only what the training has yet to allocate counts. The weights exist already, and a checkpoint needs no memory of its
own. Each worker counts only itself, because the others on its machine may have limits of their own.
"""

from __future__ import annotations

from contextlib import ExitStack

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.attach.wrappers.combined_optimizer import separate_optimizers
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.hooks import TrainingLoop
from geartrain.core.host_memory_check import (
    KeepsModelCopies,
    check_parts_fit,
    optimizer_state_bytes,
    sparse_parameters,
    steps_whole_optimizer,
)
from geartrain.core.model.local_shards import is_dtensor, local_tensor
from geartrain.core.strategy import Strategy

_ADVICE = "train fewer parameters, as with LoRA, or use an optimizer with less state"


class HostMemoryCheck:
    """Raises `ConfigurationError` as soon as `loop` is known to need more than `capacity` further bytes.

    The strategy's state counts at once. A parameter that the loop never uses has neither a gradient nor optimizer
    state, so those count when the first backward pass reaches it.
    """

    def __init__(self, strategy: Strategy, loop: TrainingLoop, capacity: int) -> None:
        self._capacity = capacity
        self._hooks = ExitStack()
        self._parts = {"gradients": 0, "the optimizer": 0}
        parameters = trainable_parameters(loop.model)
        if isinstance(strategy, KeepsModelCopies):
            shards = [local_tensor(parameter) for parameter in parameters]
            self._parts[f"the state of {strategy.name}"] = strategy.min_host_bytes(shards, shards[0].device.type)
        check_parts_fit(self._parts, capacity, 1, _ADVICE)
        if not steps_whole_optimizer(strategy):
            return

        on_host = {p for p in parameters if p.device.type in ("cpu", "mps") and not is_dtensor(p)}
        on_host -= sparse_parameters(loop.model)
        self._without_gradient = [parameter for parameter in on_host if parameter.grad is None]
        self._uncounted_state = dict.fromkeys(on_host, 0)
        for optimizer in separate_optimizers(loop.optimizer):
            self._uncounted_state.update(_future_state_bytes(optimizer, on_host))
        for parameter in on_host:
            self._hooks.enter_context(parameter.register_post_accumulate_grad_hook(self._count))

    def _count(self, parameter: nn.Parameter) -> None:
        if parameter not in self._uncounted_state:
            return
        self._parts["the optimizer"] += self._uncounted_state.pop(parameter)
        # A loop may free some gradients before it computes others.
        gradients = [each.grad for each in self._without_gradient if each.grad is not None]
        self._parts["gradients"] = sum(gradient.nbytes for gradient in gradients if not gradient.is_sparse)
        check_parts_fit(self._parts, self._capacity, 1, _ADVICE)

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        self._hooks.close()


def _future_state_bytes(optimizer: Optimizer, parameters: set[nn.Parameter]) -> dict[nn.Parameter, int]:
    """Return the bytes of the state that `optimizer` will create for each of `parameters`, where that is known."""
    if not type(optimizer).__module__.startswith("torch.optim."):  # its own kernels might read a meta tensor's data
        return {}
    originals: dict[Tensor, nn.Parameter] = {}
    groups = []
    for group in optimizer.param_groups:
        fresh = [p for p in group["params"] if p in parameters and not optimizer.state.get(p)]
        copies = [nn.Parameter(torch.empty_like(parameter, device="meta")) for parameter in fresh]
        originals.update(zip(copies, fresh, strict=True))
        options = {key: value for key, value in group.items() if key not in ("param_names", "fused")}
        groups.append({**options, "params": copies})
    sizes = optimizer_state_bytes(lambda: type(optimizer)(groups), set())  # type: ignore[call-arg]
    return {originals[copy]: nbytes for copy, nbytes in sizes.items()}
