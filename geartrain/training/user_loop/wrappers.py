"""Detects DDP, FSDP and other wrappers whose communication would conflict with a strategy.

A model has no reference to its wrapper. However, anything that synchronizes gradients during backward keeps the
parameters' `AccumulateGrad` nodes alive; otherwise PyTorch creates a new node on each access. We therefore mark a node
and check whether the mark survives. Only then do we search the live objects for the wrapper.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import managed_by_fsdp
from geartrain.training.core.local_shards import is_dtensor

_AUTOGRAD_NODE_MARKER = "geartrain"


def check_model_not_distributed(model: nn.Module) -> None:
    """Raise `StrategyError` if something else already synchronizes the model's gradients or parameters."""
    wrapper_description = next(_find_parallel_wrappers_in_model(model), None) or _find_parallel_wrapper_around_model(
        model
    )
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


def _parallel_wrapper_types() -> tuple[type, ...]:
    """Return PyTorch's parallel wrapper classes. FSDP is included only if it has been imported."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    names = ("FullyShardedDataParallel", "FSDPModule")
    return (DistributedDataParallel, DataParallel, *(getattr(fsdp, name) for name in names if hasattr(fsdp, name)))


def _find_parallel_wrappers_in_model(model: nn.Module) -> Iterator[str]:
    wrappers = _parallel_wrapper_types()
    for name, module in model.named_modules():
        location = f"in the submodule {name!r}" if name else "around the model"
        if isinstance(module, wrappers):
            yield f"{_wrapper_name(module, wrappers)} {location}"
        if managed_by_fsdp(module):
            yield f"FSDP {location}"
    for name, parameter in model.named_parameters():
        if is_dtensor(parameter):
            yield f"DTensor (the parameter {name!r})"


def _wrapper_name(module: object, classes: tuple[type, ...]) -> str:
    """Return a parallel wrapper's name for error messages, using "fully_shard" for the classes that it generates."""
    name = next(cls.__name__ for cls in classes if isinstance(module, cls))
    return "fully_shard" if name == "FSDPModule" else name


def _find_parallel_wrapper_around_model(model: nn.Module) -> str | None:
    hooked_param_ids = {id(parameter) for parameter in model.parameters() if _has_live_grad_accumulator(parameter)}
    if not hooked_param_ids:
        return None
    submodule_ids = set(map(id, model.modules()))
    wrappers = _parallel_wrapper_types()
    for obj in gc.get_objects():
        # Avoid `isinstance`, which can run arbitrary code on proxies and lazy modules.
        if not issubclass(type(obj), nn.Module | Optimizer) or id(obj) in submodule_ids:
            continue
        communicates = issubclass(type(obj), wrappers) or _holds_process_group(obj) or _holds_grad_accumulators(obj)
        if communicates and hooked_param_ids & set(_parameter_ids(obj)):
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


def _parameter_ids(obj: Any) -> Iterator[int]:
    """Yield the parameter ids of a module or optimizer, which may be partly constructed or destroyed."""
    try:
        groups = [{"params": obj.parameters()}] if isinstance(obj, nn.Module) else obj.param_groups
        yield from (id(parameter) for group in groups for parameter in group["params"])
    except (AttributeError, KeyError, TypeError):
        return


def _holds_process_group(obj: Any) -> bool:
    mesh_module = sys.modules.get("torch.distributed.device_mesh")
    classes = (dist.ProcessGroup, *([mesh_module.DeviceMesh] if mesh_module else []))
    return any(isinstance(value, classes) for value in vars(obj).values())


def _holds_grad_accumulators(obj: Any) -> bool:
    """Return whether `obj` stores a list of `AccumulateGrad` nodes, as is needed to hook them."""
    lists = [value for value in vars(obj).values() if type(value) is list]
    return any(type(item).__name__ == "AccumulateGrad" for items in lists for item in items[:1])
