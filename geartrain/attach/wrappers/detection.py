"""Detects DDP, FSDP and other wrappers whose communication would conflict with a strategy.

A model has no reference to its wrapper. However, anything that synchronizes gradients during backward keeps the
parameters' `AccumulateGrad` nodes alive; otherwise PyTorch creates a new node on each access. We therefore mark a node
and check whether the mark survives. Only then do we search the live objects for the wrapper.
"""

from __future__ import annotations

import gc
import sys
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import managed_by_fsdp
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.model.local_shards import is_dtensor

_AUTOGRAD_NODE_MARKER = "geartrain"


def is_sharded(model: nn.Module) -> bool:
    """Return whether each rank holds only a part of some parameters."""
    return any(is_dtensor(parameter) for parameter in model.parameters())


def is_only_fsdp(model: nn.Module) -> bool:
    """Return whether `fully_shard` has sharded the model over a one-dimensional mesh, without tensor parallelism."""
    parameters: list[Any] = [parameter for parameter in model.parameters() if is_dtensor(parameter)]
    has_flat_mesh = all(parameter.device_mesh.ndim == 1 for parameter in parameters)
    return has_flat_mesh and any(managed_by_fsdp(module) for module in model.modules())


def check_model_not_distributed(model: nn.Module) -> None:
    """Raise `StrategyError` if something else already synchronizes the model's gradients or parameters."""
    wrapper_description = _find_parallel_wrapper_in_model(model) or _find_parallel_wrapper_around_model(model)
    if wrapper_description:
        raise _duplicate_grad_sync_error(wrapper_description)


def is_parallel_wrapper(module: nn.Module) -> bool:
    """Return whether `module` is a DDP, DataParallel or FSDP module."""
    return isinstance(module, _parallel_wrapper_types())


def wrapped_after_attach_error(module: nn.Module) -> StrategyError:
    """Return the error for wrapping a model in DDP or FSDP while a strategy already synchronizes it."""
    return _duplicate_grad_sync_error(f"{type(module).__name__} around an attached model")


def _duplicate_grad_sync_error(wrapper_description: str) -> StrategyError:
    return StrategyError(
        f"{wrapper_description} already synchronizes gradients, so the strategy would do it twice.\n"
        "  pass the unwrapped model to attach and call it in the loop: remove DistributedDataParallel, "
        "FSDP and fully_shard; with Accelerate or Lightning Fabric, do not pass the model to prepare() or setup()\n"
        "  to run the strategy between sharded replicas, give fully_shard the mesh of one replica, like mesh['shard']"
    )


def check_optimizer_not_distributed(optimizer: Optimizer) -> None:
    """Raise `StrategyError` if the optimizer holds a process group, a sign that its step communicates."""
    objects = [optimizer, *(value for value in vars(optimizer).values() if hasattr(value, "__dict__"))]
    if any(_holds_process_group(obj) for obj in objects):
        raise StrategyError(
            f"{type(optimizer).__name__} communicates with other ranks in step(), and so would the strategy.\n"
            "  pass a plain optimizer to attach, such as the one that it wraps"
        )


def base_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers through which `optimizer` updates all its parameters, as SAM and Lookahead do."""
    others = [each for each in vars(optimizer).values() if isinstance(each, Optimizer) and each is not optimizer]
    return [each for each in others if _parameter_ids(each) == _parameter_ids(optimizer)]


def _parallel_wrapper_types() -> tuple[type, ...]:
    """Return PyTorch's parallel wrapper classes. FSDP is included only if it has been imported."""
    classes: list[type] = [DistributedDataParallel, DataParallel]
    fsdp = sys.modules.get("torch.distributed.fsdp")
    for name in ("FullyShardedDataParallel", "FSDPModule"):
        if hasattr(fsdp, name):
            classes.append(getattr(fsdp, name))
    return tuple(classes)


def _find_parallel_wrapper_in_model(model: nn.Module) -> str | None:
    wrapper_classes = _parallel_wrapper_types()
    for name, module in model.named_modules():
        location = f"in the submodule {name!r}" if name else "around the model"
        for wrapper_class in wrapper_classes:
            if not isinstance(module, wrapper_class):
                continue
            if wrapper_class.__name__ == "FSDPModule":  # users know it by the function that applies it
                return f"fully_shard {location}"
            return f"{wrapper_class.__name__} {location}"
        if managed_by_fsdp(module):
            return f"FSDP {location}"
    for name, parameter in model.named_parameters():
        if is_dtensor(parameter):
            return f"DTensor (the parameter {name!r})"
    return None


def _find_parallel_wrapper_around_model(model: nn.Module) -> str | None:
    hooked_param_ids = {id(parameter) for parameter in model.parameters() if _has_live_grad_accumulator(parameter)}
    if not hooked_param_ids:
        return None
    submodule_ids = {id(module) for module in model.modules()}
    wrappers = _parallel_wrapper_types()
    for obj in gc.get_objects():
        # Avoid `isinstance`, which can run arbitrary code on proxies and lazy modules.
        if not issubclass(type(obj), nn.Module | Optimizer) or id(obj) in submodule_ids:
            continue
        communicates = issubclass(type(obj), wrappers) or _holds_process_group(obj) or _holds_grad_accumulators(obj)
        if communicates and hooked_param_ids & _parameter_ids(obj):
            return f"{type(obj).__name__} around the model"
    return None


def _has_live_grad_accumulator(parameter: Tensor) -> bool:
    """Return whether a wrapper or a live graph holds the parameter's `AccumulateGrad` node."""
    if not parameter.requires_grad:
        return False
    first: Any = get_gradient_edge(parameter).node
    first.metadata[_AUTOGRAD_NODE_MARKER] = True
    del first
    second: Any = get_gradient_edge(parameter).node
    return second.metadata.pop(_AUTOGRAD_NODE_MARKER, None) is not None


def _parameter_ids(obj: Any) -> set[int]:
    """Return the parameter ids of a module or optimizer, which may be partly constructed or destroyed."""
    try:
        if isinstance(obj, nn.Module):
            return {id(parameter) for parameter in obj.parameters()}
        return {id(parameter) for parameter in optimizer_parameters(obj)}
    except (AttributeError, KeyError, TypeError):
        return set()


def _holds_process_group(obj: Any) -> bool:
    classes: tuple[type, ...] = (dist.ProcessGroup,)
    mesh_module = sys.modules.get("torch.distributed.device_mesh")
    if mesh_module is not None:
        classes += (mesh_module.DeviceMesh,)
    return any(isinstance(value, classes) for value in vars(obj).values())


def _holds_grad_accumulators(obj: Any) -> bool:
    """Return whether `obj` stores a list of `AccumulateGrad` nodes, as is needed to hook them."""
    for value in vars(obj).values():
        if type(value) is list and value and type(value[0]).__name__ == "AccumulateGrad":
            return True
    return False
