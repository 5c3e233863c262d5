"""The format of the values that ranks send each other: JSON, with tensors as safetensors.

Unlike a pickle, a message cannot name a function, import a module or call a constructor of its choice.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.torch
import torch
from pydantic import BaseModel
from safetensors import SafetensorError

from geartrain.common.errors import RunError
from geartrain.common.storage import is_remote, parse_location
from geartrain.common.typed_json import dump_tagged_json, load_tagged_json

# Whose records may be sent. The stages of PyTorch's pipelines describe their tensors to each other in dataclasses.
_RECORD_PACKAGES = ("geartrain.", "torch.distributed.pipelining.")
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}


def encode_message(value: Any) -> bytes:
    """Serialize plain values, paths, tensors, arrays and geartrain's records. Raises `TypeError` for anything else."""
    return dump_tagged_json(value, _encode_object)


def decode_message(data: bytes, locate: Callable[[Path], Path] = lambda path: path) -> Any:
    """Parse the output of `encode_message`. Tensors arrive on the CPU. Raises `RunError` if `data` is invalid.

    Args:
        locate: Turns a path of the sender into one of this process.
    """
    decoders = {
        "$tensor": _decode_tensor,
        "$sparse": lambda parts: torch.sparse_coo_tensor(*parts, check_invariants=True),
        "$array": lambda tensor: tensor.numpy()[()],
        "$dtype": _DTYPES.__getitem__,
        "$path": lambda text: locate(parse_location(text)),
        "$record": lambda parts: _decode_record(*parts),
    }
    try:
        return load_tagged_json(data, decoders)
    except (ValueError, AttributeError, RuntimeError, SafetensorError) as error:
        raise RunError(
            f"a message from another rank is invalid: {error}\n"
            "  all ranks must make the same calls, with the same version of geartrain"
        ) from error


def _encode_object(value: Any) -> dict[str, Any]:
    if isinstance(value, torch.Tensor) and value.is_sparse:
        value = value.detach().coalesce()
        return {"$sparse": [value.indices(), value.values(), list(value.shape)]}
    if isinstance(value, torch.Tensor):
        tensor = value.detach().to("cpu", memory_format=torch.contiguous_format, copy=True)
        return {"$tensor": safetensors.torch.save({"value": tensor})}
    if isinstance(value, np.ndarray | np.generic):
        return {"$array": torch.from_numpy(np.array(value))}
    if isinstance(value, torch.dtype):
        return {"$dtype": str(value)}
    if isinstance(value, Path) or is_remote(value):
        return {"$path": str(value)}
    kind = type(value)
    values = [getattr(value, name) for name in _field_names(kind)]
    return {"$record": [kind.__module__, kind.__name__, values]}


def _decode_tensor(data: bytes) -> torch.Tensor:
    return safetensors.torch.load(data)["value"]


def _decode_record(module: str, name: str, values: list[Any]) -> Any:
    kind = vars(sys.modules[module])[name]
    value_by_name = dict(zip(_field_names(kind), values, strict=True))
    if issubclass(kind, BaseModel):
        return kind.model_construct(**value_by_name)
    record = object.__new__(kind)
    for field_name, value in value_by_name.items():
        object.__setattr__(record, field_name, value)  # it may be frozen
    return record


def _field_names(kind: type) -> list[str]:
    if kind.__module__.startswith(_RECORD_PACKAGES):
        if is_dataclass(kind):
            return [field.name for field in fields(kind)]
        if issubclass(kind, BaseModel):
            return list(kind.model_fields)
    raise TypeError(
        f"a {kind.__name__} cannot be sent to another rank, because nothing from the network is unpickled; "
        "send tensors, arrays, numbers, strings, and lists and dictionaries of them"
    )
