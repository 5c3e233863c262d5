"""The `ModuleSplit` base class, and helpers that change a module's forward pass without renaming anything."""

from __future__ import annotations

import functools
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from geartrain.common.errors import StrategyError
from geartrain.core.layout import MeshAxes
from geartrain.core.model.side_effects import override_attributes
from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import ModelParallelGroup, TensorMap

Forward = Callable[..., Any]


@dataclass(frozen=True, kw_only=True)
class ModuleSplit(ABC):
    """Base class for a way to shard one module's computation across ranks, such as tensor parallelism.

    Attributes:
        module: Name of the module in the model.
        axes: Mesh axes whose ranks split it.
        gradients: How to obtain the unsplit gradients if all ranks get the same input. With "complete", every rank
            has them. With "sum", parameter gradients must be summed. With "mean", all gradients must be averaged.
    """

    module: str
    axes: MeshAxes
    gradients: ClassVar[Literal["complete", "sum", "mean"]] = "complete"

    @abstractmethod
    def apply(self, module: nn.Module, group: ModelParallelGroup) -> None:
        """Shard `module` in place, without communication."""


def apply_splits(
    model: nn.Module, splits: Sequence[ModuleSplit], group_of: Callable[[MeshAxes], ModelParallelGroup]
) -> None:
    """Shard the modules of `model` in place as `splits` says, innermost first. The model may be on the meta device."""
    # `group_of` may create process groups, so every rank must call it in the same order.
    groups: dict[MeshAxes, ModelParallelGroup] = {}
    for split in splits:
        if split.axes not in groups:
            groups[split.axes] = group_of(split.axes)
    for split in splits:
        split.apply(model.get_submodule(split.module), groups[split.axes])
    for group in groups.values():
        for module in model.modules():
            for name, parameter in list(module.named_parameters(recurse=False, remove_duplicate=False)):
                if parameter in group.shards:  # another name of a sharded parameter
                    module.register_parameter(name, group.shards[parameter])
        group.shards.clear()  # Its keys would keep the full parameters alive.


def wrap_forward(module: nn.Module, wrapper: Forward) -> None:
    """Make `module` call `wrapper(forward, *args, **kwargs)`. Hooks, including FSDP's, run outside the wrapper."""
    module.forward = functools.update_wrapper(functools.partial(wrapper, module.forward), module.forward)


def replace_linear_forward(layer: nn.Module, forward: Forward) -> None:
    """Make a linear layer call `forward`. Raises `StrategyError` if that would drop the code of a subclass.

    Verification cannot vouch for such code, which may act only later in the run, as the clipping of weights does.
    It suffices for the layers of PyTorch and Transformers, which do the same in every step.
    """
    if not layer.forward.__module__.startswith(("torch.", "transformers.")):
        raise StrategyError(f"{type(layer).__name__} has its own forward, which would not run")
    layer.forward = forward


@contextmanager
def substituted_parameters(module: nn.Module, values: dict[str, Any]) -> Iterator[None]:
    """Show `module` local tensors as its parameters. Raises `StrategyError` if it assigns to their `.data`."""
    aliases = {}
    if not torch.compiler.is_compiling():
        aliases = {name: value.detach() for name, value in values.items() if isinstance(value, Tensor)}
    with override_attributes(module, values):
        yield
    for name, alias in aliases.items():
        if values[name].untyped_storage() is not alias.untyped_storage():
            raise StrategyError(
                f"{type(module).__name__} modifies its {name} in the forward pass, which a split would lose; "
                "move the update to Task(after_step=...)"
            )


def local_parameter(module: nn.Module, name: str) -> Any:
    """Return this rank's part of a parameter as a differentiable plain tensor, or None if the parameter is None."""
    value = getattr(module, name)
    return value.to_local() if isinstance(value, DTensor) else value


def first_tensor_argument(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor:
    """Return a module's first tensor argument, which for a transformer block is the hidden state."""
    for value in (*args, *kwargs.values()):
        if isinstance(value, Tensor):
            return value
    raise ValueError("the module has no tensor argument")


def map_arguments(value: Any, fn: TensorMap) -> Any:
    """Apply `fn` to the tensors in plain tuples, lists and dicts. Other objects, such as caches, are not copied."""
    if isinstance(value, Tensor):
        return fn(value)
    if type(value) in (tuple, list):
        return type(value)(map_arguments(item, fn) for item in value)
    if type(value) is dict and value:
        mapped = {key: map_arguments(item, fn) for key, item in value.items()}
        if any(mapped[key] is not value[key] for key in value):
            return mapped
    # An unchanged dict is passed on as it is, since the module may write to it.
    return value


def draw_seed() -> int:
    """Draw a seed from the default CPU generator. Ranks whose generators agree draw the same one."""
    return int(torch.randint(2**31, (), device="cpu"))


@contextmanager
def seeded_rng(seed: int, device: torch.device) -> Iterator[None]:
    """Run the enclosed code with the CPU's and `device`'s default generators seeded, then restore them."""
    cuda_devices = [device] if device.type == "cuda" else []
    with torch.random.fork_rng(devices=cuda_devices):
        torch.default_generator.manual_seed(seed)
        if cuda_devices:
            torch.cuda.default_generators[device.index or 0].manual_seed(seed)
        yield
