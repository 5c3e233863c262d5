"""Makes `Task.after_step` act as it does in a plain loop: on sharded parameters, and across a resume."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import TENSOR_ITEM_OP, DispatchMode
from geartrain.common.torch_compat.data_attribute import count_foreach_write
from geartrain.common.torch_compat.introspection import (
    operator_signature,
    raw_storage,
    tensor_version,
    tree_leaves,
    unwrap_local_tensor,
)
from geartrain.common.torch_compat.modules import is_persistent_buffer
from geartrain.core.model.local_shards import is_dtensor

_SCALAR_TYPES = (bool, int, float, str, type(None))
_GATHERED_MARK = "_geartrain_is_gathered_view"


def missing_parameters_error(strategy: str) -> StrategyError:
    """Return the error for an `after_step` that needs parameters which a worker of `strategy` lacks."""
    return StrategyError(
        f"{strategy} cannot run Task(after_step=...) on the parameters, because no worker has the current value of "
        "every parameter between steps.\n  use ddp or fsdp, or Task(ema_decay=...) for a moving average"
    )


class NoParameterUse(TorchFunctionMode):
    """Raises that error when a parameter is read or written. A pipeline stage has placeholders for most of them."""

    def __init__(self, strategy: str) -> None:
        super().__init__()
        self._strategy = strategy

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(isinstance(leaf, nn.Parameter) for leaf in tree_leaves((args, kwargs))):
            raise missing_parameters_error(self._strategy)
        return func(*args, **(kwargs or {}))


class ShardedOperators(DispatchMode):
    """Handles two operations for which DTensor gives a wrong result without an error.

    `weight.norm().item()` returns the norm of the local shard, so it is reduced first. `weight[0]` gathers a copy, in
    which a write would be lost, so such a write raises `StrategyError`.

    Args:
        strategy: Its name, for the error.
    """

    def __init__(self, strategy: str) -> None:
        super().__init__()
        self._strategy = strategy

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is TENSOR_ITEM_OP and is_dtensor(args[0]):
            return args[0].full_tensor().item()
        signature = operator_signature(func)
        arguments = {**dict(zip(signature.arguments, args, strict=False)), **kwargs}
        for tensor in tree_leaves([arguments.get(name) for name in signature.written]):
            if getattr(tensor, _GATHERED_MARK, False):
                raise StrategyError(
                    f"after_step writes to a part of a tensor, such as weight[0], that {self._strategy} has to gather "
                    "from its shards, so the write would be lost.\n"
                    "  change the whole tensor, as with mul_() or clamp_(), or use ddp"
                )
        result = _call_foreach(func, args, kwargs) if func.__name__.startswith("_foreach_") else func(*args, **kwargs)
        count_foreach_write(func, args)
        if signature.is_view and is_dtensor(args[0]):
            for view in tree_leaves(result):
                if is_dtensor(view) and _is_gathered(view, args[0]):
                    setattr(view, _GATHERED_MARK, True)
        return result


def _call_foreach(func: Any, args: Any, kwargs: Any) -> list[Tensor] | None:
    """Apply a `foreach` operator to one tensor at a time. DTensor rejects a list of shards and plain buffers."""
    results: list[Tensor] = []
    for index in range(len(args[0])):
        single = [[value[index]] if isinstance(value, list) else value for value in args]
        results += func(*single, **kwargs) or []
    return results or None


def _is_gathered(view: Tensor, base: Any) -> bool:
    if getattr(base, _GATHERED_MARK, False):
        return True
    if all(placement.is_replicate() or placement.is_partial() for placement in base.placements):
        return False
    return raw_storage(unwrap_local_tensor(view)) is not raw_storage(unwrap_local_tensor(base))


class ChangedAttributes:
    """Saves the attributes of modules that `after_step` has changed, and that `state_dict` omits.

    These are numbers, strings, flags such as `training`, plain tensors and non-persistent buffers. What the forward
    pass changes is left out: that is mostly caches, which are valid only together.
    """

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        self._model = model
        self._device = device
        self._names: set[str] = set()

    def _read(self) -> dict[str, Any]:
        values = {}
        for path, module in self._model.named_modules():
            prefix = f"{path}." if path else ""
            for name, value in [*vars(module).items(), *module.named_buffers(recurse=False)]:
                is_dense_tensor = type(value) is Tensor and value.layout is torch.strided
                if is_dense_tensor or type(value) in _SCALAR_TYPES:
                    values[prefix + name] = value
        return values

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Remember which attributes the block changes."""
        before = self._read()  # keeps the tensors alive, so that their ids stay unique
        identities = {name: _identity(value) for name, value in before.items()}
        yield
        for name, value in self._read().items():
            if name not in identities or _identity(value) != identities[name]:
                self._names.add(name)

    def state_dict(self) -> dict[str, Any]:
        """Return the current values of those attributes, by name."""
        if not self._names:
            return {}
        values = self._read()
        state = {}
        for name in sorted(self._names & values.keys()):
            path, _, attribute = name.rpartition(".")
            value = values[name]
            if not isinstance(value, Tensor):
                state[name] = value
            elif not is_persistent_buffer(self._model.get_submodule(path), attribute):
                state[name] = value.detach().clone()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Set the saved attributes again."""
        for name, value in state.items():
            path, _, attribute = name.rpartition(".")
            module = self._model.get_submodule(path)
            if isinstance(value, Tensor):
                current = getattr(module, attribute, None)
                value = value.to(current.device if isinstance(current, Tensor) else self._device, copy=True)
            setattr(module, attribute, value)
            self._names.add(name)


def _identity(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return value
    return id(value), 0 if value.is_inference() else tensor_version(value)
