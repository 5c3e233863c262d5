"""The parts of the check of host memory that `train` and `attach` share. Every term is a lower bound."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.tensor_trees import tensors_in
from geartrain.common.units import format_memory
from geartrain.core.strategy import Strategy


@runtime_checkable
class KeepsModelCopies(Protocol):
    """A strategy that keeps copies of the model, like `LocalSGD`."""

    @property
    def inner_optimizer(self) -> str: ...

    def min_host_bytes(self, parameters: Sequence[Tensor], device_type: str) -> int: ...


def steps_whole_optimizer(strategy: Strategy) -> bool:
    """Return whether each worker is known to hold all of the given optimizer. Others shard, move or replace it."""
    if isinstance(strategy, KeepsModelCopies):
        return strategy.inner_optimizer == "task"
    return strategy.name in ("single", "ddp", "auto") and strategy.optimizer_split_granularity is None


def sparse_parameters(model: nn.Module) -> set[nn.Parameter]:
    """Return the parameters whose gradients are sparse."""
    modules = [module for module in model.modules() if getattr(module, "sparse", False) is True]
    return {parameter for module in modules for parameter in module.parameters()}


def optimizer_state_bytes(create_optimizer: Callable[[], Optimizer], sparse: set[nn.Parameter]) -> dict[Tensor, int]:
    """Return the bytes of state for each dense, trained parameter of an optimizer on the meta device, from one step."""
    try:
        optimizer = create_optimizer()
        parameters = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
        parameters = [parameter for parameter in parameters if parameter not in sparse]
        for parameter in parameters:
            parameter.grad = torch.empty_like(parameter)
        optimizer.step()
    except Exception:  # it needs real values
        return {}
    return {p: sum(tensor.nbytes for tensor in tensors_in(dict(optimizer.state.get(p, {})))) for p in parameters}


def check_parts_fit(parts: Mapping[str, int], capacity: int, workers: int, advice: str, *options: Option) -> None:
    """Raise `ConfigurationError` if the bytes in `parts` exceed `capacity`. `options` fill the braces in `advice`."""
    if sum(parts.values()) > capacity:
        raise ConfigurationError(
            "this training needs at least {} of host memory, and this machine has {} for it\n  {} worker(s) need {}\n"
            "  free some memory, " + advice,
            format_memory(sum(parts.values())),
            format_memory(capacity),
            workers,
            ", ".join(f"{format_memory(size)} for {name}" for name, size in parts.items() if size),
            *options,
        )
