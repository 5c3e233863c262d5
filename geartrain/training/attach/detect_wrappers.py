"""What exchanges for a model already, inside of it or around it: beside that, a strategy would not do what it says.

A wrapper around a model cannot be seen from the model. But whatever makes gradients global inside backward keeps the
autograd nodes that accumulate them. Where nothing keeps it, PyTorch makes a new node for each look at a parameter: a
mark on the node is still there at the next look, or it is not. Only where it is are living objects searched.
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

_MARK = "geartrain"


def refuse_other_exchange(model: nn.Module) -> None:
    """StrategyError if something else exchanges gradients or parameters of this model."""
    found = next(_inside(model), None) or _around(model)
    if found:
        raise _refusal(found)


def exchanges(module: nn.Module) -> bool:
    """Whether it is one of PyTorch's wrappers that exchange."""
    return isinstance(module, _wrappers())


def refused_wrapper(module: nn.Module) -> StrategyError:
    """The error for a wrapper that is being made around a model that is attached."""
    return _refusal(f"{type(module).__name__} around a model that is attached")


def _refusal(what: str) -> StrategyError:
    return StrategyError(
        f"{what} exchanges gradients already, and the strategy would exchange them once more.\n"
        "  give attach the plain model, and call that one in the loop too: leave out DistributedDataParallel, FSDP and "
        "fully_shard; with Accelerate or Lightning Fabric, do not hand the model to prepare() or setup()"
    )


def refuse_communicating(optimizer: Optimizer) -> None:
    """StrategyError if an optimizer holds a process group, as those do that exchange in their steps."""
    parts = [optimizer, *(value for value in vars(optimizer).values() if hasattr(value, "__dict__"))]
    if any(_holds_group(part) for part in parts):
        raise StrategyError(
            f"{type(optimizer).__name__} communicates with other ranks in step(), and so would the strategy.\n"
            "  give attach a plain optimizer, such as the one that it is made of"
        )


def _wrappers() -> tuple[type, ...]:
    """The wrappers of PyTorch that exchange; what was never imported has no instances."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    names = ("FullyShardedDataParallel", "FSDPModule")
    return (DistributedDataParallel, DataParallel, *(getattr(fsdp, name) for name in names if hasattr(fsdp, name)))


def _inside(model: nn.Module) -> Iterator[str]:
    wrappers = _wrappers()
    for name, module in model.named_modules():
        where = f"in the model's part {name!r}" if name else "around the model"
        if isinstance(module, wrappers):
            yield f"{_named(module, wrappers)} {where}"
        if managed_by_fsdp(module):
            yield f"FSDP {where}"
    for name, parameter in model.named_parameters():
        if _is_dtensor(parameter):
            yield f"PyTorch's DTensor, of which the parameter {name!r} is one,"


def _named(module: object, kinds: tuple[type, ...]) -> str:
    """The wrapper by the name that people know: `fully_shard` makes a class of its own for each module."""
    name = next(kind.__name__ for kind in kinds if isinstance(module, kind))
    return "fully_shard" if name == "FSDPModule" else name


def _is_dtensor(parameter: Tensor) -> bool:
    tensors = sys.modules.get("torch.distributed.tensor")
    return tensors is not None and isinstance(parameter, tensors.DTensor)


def _around(model: nn.Module) -> str | None:
    kept = {id(parameter) for parameter in model.parameters() if _node_is_kept(parameter)}
    if not kept:
        return None
    own, wrappers = set(map(id, model.modules())), _wrappers()
    for thing in gc.get_objects():
        # By its type: `isinstance` would ask proxies and lazy modules, which may do anything then.
        if not issubclass(type(thing), nn.Module | Optimizer) or id(thing) in own:
            continue
        talks = issubclass(type(thing), wrappers) or _holds_group(thing) or _holds_nodes(thing)
        if talks and kept & set(_parameters(thing)):
            return f"{type(thing).__name__} around the model"
    return None


def _node_is_kept(parameter: Tensor) -> bool:
    """Whether anything keeps the node that accumulates the parameter's gradient: a wrapper, or a graph that lives."""
    if not parameter.requires_grad:
        return False
    first: Any = get_gradient_edge(parameter).node
    first.metadata[_MARK] = True
    del first
    second: Any = get_gradient_edge(parameter).node
    return second.metadata.pop(_MARK, None) is not None


def _parameters(thing: Any) -> Iterator[int]:
    """Identities of the parameters of a module or optimizer, which may be half made or half gone."""
    try:
        groups = [{"params": thing.parameters()}] if isinstance(thing, nn.Module) else thing.param_groups
        yield from (id(parameter) for group in groups for parameter in group["params"])
    except (AttributeError, KeyError, TypeError):
        return


def _holds_group(thing: Any) -> bool:
    meshes = sys.modules.get("torch.distributed.device_mesh")
    kinds = (dist.ProcessGroup, *([meshes.DeviceMesh] if meshes else []))
    return any(isinstance(value, kinds) for value in vars(thing).values())


def _holds_nodes(thing: Any) -> bool:
    """Whether it keeps a list of nodes that accumulate gradients, to have hooks on them."""
    lists = [value for value in vars(thing).values() if type(value) is list]
    return any(type(item).__name__ == "AccumulateGrad" for items in lists for item in items[:1])
