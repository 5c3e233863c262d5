"""Read-only access to the private state of operators, tensors and modules."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves as tree_leaves
from torch.utils._pytree import tree_map_only as tree_map_only


class OperatorSignature(NamedTuple):
    """The parts of an operator's schema that determine its data flow."""

    arguments: tuple[str, ...]
    written: tuple[str, ...]
    is_view: bool


@functools.cache
def operator_signature(op: Any) -> OperatorSignature:
    """Return the signature of an `OpOverload`."""
    schema = op._schema
    name = schema.name.partition("::")[2]
    written = tuple(arg.name for arg in schema.arguments if arg.alias_info and arg.alias_info.is_write)
    is_view = op.is_view or torch.Tag.inplace_view in op.tags or name in ("_unsafe_view", "record_stream")
    arguments = tuple(arg.name for arg in schema.arguments)
    return OperatorSignature(arguments, written, is_view)


def unwrap_local_tensor(tensor: Tensor) -> Tensor:
    """Return the plain tensor inside a `DTensor` or an `AsyncCollectiveTensor`, without running an operator."""
    local = getattr(tensor, "_local_tensor", tensor)
    return getattr(local, "elem", local)


raw_storage: Callable[[Tensor], Any] = torch._C.TensorBase.untyped_storage
"""Return a tensor's storage. Attributes set on it last as long as its memory."""


def operator_schema(op: Any) -> Any:
    """Return the `FunctionSchema` of an `OpOverload`, or None for any other function."""
    return getattr(op, "_schema", None)


def tensor_version(tensor: Tensor) -> int:
    """Return the number of in-place writes to a tensor and its views."""
    return tensor._version


def sparse_nbytes(tensor: Tensor) -> int:
    """Return the bytes of the indices and values of a sparse COO tensor, which need not be coalesced."""
    return tensor._indices().nbytes + tensor._values().nbytes


storage_data_address: Callable[[Tensor], int] = torch._C._data_address  # type: ignore[attr-defined]
"""Return the address of a tensor's storage. Unlike `data_ptr`, it does not count as a write to a lazy copy."""


def has_backward_hooks(tensor: Tensor) -> bool:
    """Return whether `register_hook` has added a hook to the tensor."""
    return bool(tensor._backward_hooks)


def has_forward_hooks(module: torch.nn.Module) -> bool:
    """Return whether hooks run before or after the module's forward pass."""
    return bool(module._forward_pre_hooks or module._forward_hooks)


def has_own_dispatch(tensor_type: Any) -> bool:
    """Return whether a tensor type handles operators itself, as DTensor does, unlike a plain subclass."""
    return tensor_type.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__


def wrapped_storage(storage: torch.TypedStorage) -> torch.UntypedStorage:
    """Return the memory behind a typed storage, without the deprecation warning of `untyped()`."""
    return storage._untyped_storage


def changed_config_entries(config: Any) -> dict[str, Any]:
    """Return the entries of a module such as `torch.compiler.config` that differ from their defaults."""
    return dict(config._get_dict(skip_default=True))
