"""Reads and writes a nested state as a JSON file and, for its tensors and arrays, a safetensors file."""

from __future__ import annotations

import base64
import functools
import json
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import deserialize
from safetensors.torch import load, load_file, save
from torch import Tensor

from geartrain.common.errors import ConfigurationError, GeartrainError
from geartrain.common.input_files import read_bytes
from geartrain.common.output_files import wrap_write_errors
from geartrain.common.storage import is_remote, write_file
from geartrain.common.typed_json import dump_tagged_json, load_tagged_json
from geartrain.core.task.resident_memory import release_mapped_pages

STATE_FILE = "state.json"
TENSOR_FILE = "state.safetensors"

MAX_INDEX_BYTES = 2**30
"""Largest accepted size in bytes of a checkpoint's JSON state or DCP metadata file."""

_CHUNK_BYTES = 2**23


@dataclass(frozen=True)
class SharedTensor:
    """Placeholder for a model or optimizer tensor that is stored in the distributed checkpoint of all workers.

    Attributes:
        local: This rank's own shard, if it differs from the stored one because replicas have diverged.
    """

    local: Tensor | None = None


@dataclass(frozen=True)
class RebuiltTensor:
    """Placeholder for a frozen parameter that is not stored, because the task builds it again.

    Attributes:
        checksum: The `tensor_checksum` of the whole parameter.
    """

    checksum: str


def copy_state(state: Any) -> Any:
    """Return a copy of a state that `write_state` accepts, on the CPU, which further training does not change."""
    return map_tensors(state, copy_to_host)


def copy_to_host(tensor: Tensor) -> Tensor:
    """Return a copy on the CPU, also of a tensor that is there already."""
    return tensor.detach().to("cpu", copy=True)


def map_tensors(state: Any, convert: Callable[[Tensor], Any]) -> Any:
    """Return a copy of the containers and arrays in `state`, with each tensor replaced by `convert(tensor)`."""
    if isinstance(state, Tensor):
        return convert(state)
    if isinstance(state, np.ndarray):
        return state.copy()
    if isinstance(state, Mapping):
        return {key: map_tensors(value, convert) for key, value in state.items()}
    if isinstance(state, deque):
        return deque((map_tensors(item, convert) for item in state), state.maxlen)
    for kind in (list, tuple, set):
        if isinstance(state, kind):
            return kind(map_tensors(item, convert) for item in state)
    return state


def byte_chunks(tensor: Tensor) -> Iterator[memoryview]:
    """Yield the bytes of a dense tensor on any device, of which only a few megabytes are in host memory at a time."""
    flat = tensor.detach().resolve_conj().reshape(-1)
    if not len(flat):
        return
    for chunk in flat.split(_CHUNK_BYTES // tensor.element_size()):
        # A view of one element may have any stride.
        on_host = chunk.cpu() if chunk.stride(0) == 1 else chunk.clone(memory_format=torch.contiguous_format).cpu()
        yield on_host.view(torch.uint8).numpy().data
        release_mapped_pages(chunk)


def _safetensors_chunks(tensors: Mapping[str, Tensor]) -> Iterator[bytes | memoryview]:
    """Yield the contents of a safetensors file. The library's own writer needs all tensors in host memory at once."""
    names = sorted(tensors, key=lambda name: -tensors[name].element_size())  # which aligns all of them
    header = {}
    offset = 0
    for name in names:
        tensor = tensors[name]
        offsets = [offset, offset + tensor.nbytes]
        header[name] = {"dtype": _safetensors_dtype(tensor.dtype), "shape": tensor.shape, "data_offsets": offsets}
        offset += tensor.nbytes
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    yield len(text).to_bytes(8, "little") + text
    for name in names:
        yield from byte_chunks(tensors[name])


@functools.cache
def _safetensors_dtype(dtype: torch.dtype) -> str:
    example = save({"example": torch.zeros(1, dtype=dtype, device="cpu")})
    ((_, entry),) = deserialize(example)  # type: ignore[no-untyped-call]
    return str(entry["dtype"])


def write_state(folder: Path, state: Mapping[str, Any]) -> None:
    """Write nested containers of tensors, NumPy arrays and plain values to `folder`.

    Raises:
        ConfigurationError: If the state holds an object of another type.
        OutputError: If the files cannot be written.
    """
    tensors: dict[str, Tensor] = {}
    text = dump_tagged_json(state, lambda value: _encode_object(value, tensors))
    with wrap_write_errors(folder / STATE_FILE):
        write_file(folder / STATE_FILE, text)
    with wrap_write_errors(folder / TENSOR_FILE):
        write_file(folder / TENSOR_FILE, _safetensors_chunks(tensors))


def _encode_object(value: Any, tensors: dict[str, Tensor]) -> dict[str, Any]:
    if isinstance(value, SharedTensor):
        return {"$shared": value.local}
    if isinstance(value, RebuiltTensor):
        return {"$rebuilt": value.checksum}
    if isinstance(value, Tensor) and value.is_sparse:
        return {"$sparse": [value.to_dense(), value.sparse_dim()]}
    if isinstance(value, Tensor):
        name = str(len(tensors))
        tensors[name] = value
        return {"$tensor": name}
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
        return {"$array": torch.from_numpy(np.array(value))}
    raise ConfigurationError(
        f"the state of this rank cannot be saved: it holds {value!r:.80}, which is not plain data\n"
        "  let state_dict() return tensors, numbers, strings, and lists and dictionaries of them"
    )


def read_state(folder: Path) -> dict[str, Any]:
    """Load a state written by `write_state` onto the CPU. Raises `ConfigurationError` on failure."""
    text = read_bytes(folder / STATE_FILE, "saved state", ConfigurationError, MAX_INDEX_BYTES)
    with report_invalid_state(folder):
        if not (folder / TENSOR_FILE).is_file():
            raise ValueError(f"{TENSOR_FILE} is missing")
        if is_remote(folder):
            tensors = load((folder / TENSOR_FILE).read_bytes())
        else:
            tensors = load_file(folder / TENSOR_FILE)
        state = _decode_objects(text, tensors)
        if not isinstance(state, dict):
            raise ValueError(f"{STATE_FILE} does not hold a JSON object")
    return state


def _decode_objects(text: bytes, tensors: Mapping[str, Tensor]) -> Any:
    decoders: dict[str, Callable[[Any], Any]] = {
        "$shared": SharedTensor,
        "$rebuilt": RebuiltTensor,
        "$sparse": lambda pair: pair[0].to_sparse(pair[1]),
        "$tensor": lambda name: tensors[name].clone(),  # do not keep the file mapped
        "$array": lambda tensor: tensor.numpy()[()],
    }
    return load_tagged_json(text, decoders)


def encode_state(state: Mapping[str, Any]) -> list[str]:
    """Return a small state that `write_state` accepts as compressed text, which fits into a coordination message."""
    tensors: dict[str, Tensor] = {}
    text = dump_tagged_json(state, lambda value: _encode_object(value, tensors))
    return [base64.b85encode(zlib.compress(part)).decode() for part in (text, b"".join(_safetensors_chunks(tensors)))]


def decode_state(parts: Sequence[str]) -> dict[str, Any]:
    """Invert `encode_state`."""
    text, tensors = (zlib.decompress(base64.b85decode(part)) for part in parts)
    return dict(_decode_objects(text, load(tensors)))


@contextmanager
def report_invalid_state(folder: Path) -> Iterator[None]:
    """Convert an error from parsing or loading a saved state into a `ConfigurationError` that names `folder`."""
    try:
        yield
    except (GeartrainError, torch.OutOfMemoryError):
        raise
    except Exception as error:  # a state of the wrong form can raise anything in `load_state_dict`
        reason = str(error)
        if isinstance(error, KeyError):  # its message is only the key
            reason = f"the entry {error} is missing"
        raise ConfigurationError(
            f"the state in {str(folder)!r} cannot be loaded: {reason}\n"
            "  it is damaged or belongs to another model; resume from another checkpoint"
        ) from error
