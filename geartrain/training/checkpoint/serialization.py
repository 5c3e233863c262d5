"""Reads and writes one rank's nested state in the `torch.distributed.checkpoint` format.

Each tensor is stored under its key path, so other tools can find it. All other values are pickled into one extra
tensor, so loading needs no template state. Unpickling is restricted to plain values, so an untrusted checkpoint cannot
run code.
"""

from __future__ import annotations

import pickle
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
from torch.distributed.checkpoint.filesystem import FileSystemReader, FileSystemWriter
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save

from geartrain.common.errors import ConfigurationError
from geartrain.common.write import report_write_errors
from geartrain.perf.trace.restricted_pickle import restricted_loads

_NON_TENSOR_KEY = "everything else"
_METADATA_ALLOWLIST = {
    "pathlib": ("PosixPath", "WindowsPath", "PurePosixPath", "PureWindowsPath"),
    "torch": ("Size",),
    "torch.distributed.checkpoint.filesystem": ("_StorageInfo",),
    "torch.distributed.checkpoint.metadata": (
        "ChunkStorageMetadata",
        "Metadata",
        "MetadataIndex",
        "StorageMeta",
        "TensorProperties",
        "TensorStorageMetadata",
        "_MEM_FORMAT_ENCODING",
    ),
    "torch.serialization": ("_get_layout",),
}
"""Names, by module, that PyTorch pickles into checkpoint metadata."""


def write_state(folder: Path, state: Mapping[str, Any]) -> None:
    """Write a nested structure of tensors and plain values to `folder`."""
    tensors: dict[str, Tensor] = {}
    pickled = pickle.dumps(_pack(state, "", tensors))
    try:
        restricted_loads(pickled, _is_tensor_ref)
    except pickle.UnpicklingError as error:
        raise ConfigurationError(
            f"the state of this rank cannot be saved: {error}\n"
            "  let state_dict() give tensors, numbers, text, and lists and dictionaries of them"
        ) from error
    flat = {**tensors, _NON_TENSOR_KEY: torch.frombuffer(bytearray(pickled), dtype=torch.uint8)}
    with report_write_errors(folder), _suppress_no_dist_warning():
        try:
            save(flat, storage_writer=FileSystemWriter(folder), no_dist=True)
        except CheckpointException as error:
            raise _underlying_os_error(error) from error


def read_state(folder: Path) -> Any:
    """Load a state written by `write_state` onto the CPU. Raises `ConfigurationError` on failure."""
    try:
        reader = _SafeMetadataReader(folder)
        flat: dict[str, Any] = {}
        for name, metadata in reader.read_metadata().state_dict_metadata.items():
            if isinstance(metadata, TensorStorageMetadata):
                flat[name] = torch.empty(metadata.size, dtype=metadata.properties.dtype)
        with _suppress_no_dist_warning():
            planner = DefaultLoadPlanner(flatten_state_dict=False)
            load(flat, storage_reader=reader, planner=planner, no_dist=True)
        return _unpack(restricted_loads(flat.pop(_NON_TENSOR_KEY).numpy().tobytes(), _is_tensor_ref), flat)
    except (Exception, CheckpointException) as error:  # a corrupt checkpoint can raise anything
        reason = _underlying_os_error(error) if isinstance(error, CheckpointException) else error
        raise ConfigurationError(
            f"the state in {str(folder)!r} cannot be read: {reason}\n  resume from another checkpoint of the run"
        ) from error


class _SafeMetadataReader(FileSystemReader):
    """Checkpoint reader that unpickles the metadata with an allowlist."""

    def read_metadata(self, *args: Any, **options: Any) -> Metadata:
        metadata = restricted_loads(Path(self.path, ".metadata").read_bytes(), _is_allowed_in_metadata)
        if not isinstance(metadata, Metadata):
            raise pickle.UnpicklingError(f"its table is a {type(metadata).__name__}")
        if any(Path(storage.relative_path).name != storage.relative_path for storage in metadata.storage_data.values()):
            raise pickle.UnpicklingError("its table names files of another folder")
        return metadata


def _is_allowed_in_metadata(module: str, name: str) -> bool:
    return name in _METADATA_ALLOWLIST.get(module, ()) or (
        module == "torch" and isinstance(getattr(torch, name, None), torch.dtype)
    )


def _is_tensor_ref(module: str, name: str) -> bool:
    return (module, name) == (__name__, _TensorRef.__name__)


def _underlying_os_error(error: CheckpointException) -> OSError:
    """Return the `OSError` behind a checkpoint failure. PyTorch reports a full disk as a different error."""
    failure = next(iter(error.failures.values()))
    first: BaseException | None = failure[0] if isinstance(failure, tuple) else failure
    cause = first
    while cause is not None:
        if isinstance(cause, OSError):
            return cause
        cause = cause.__cause__ or cause.__context__
    return OSError(f"{type(first).__name__}: {first}")


@contextmanager
def _suppress_no_dist_warning() -> Iterator[None]:
    """Suppress PyTorch's warning about checkpointing without a process group, which is intended here."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="torch.distributed is disabled")
        yield


@dataclass(frozen=True)
class _TensorRef:
    """Placeholder in the pickled state for a tensor that is stored separately."""

    name: str


def _pack(value: Any, path: str, tensors: dict[str, Tensor]) -> Any:
    if isinstance(value, Tensor):
        while path in tensors or path == _NON_TENSOR_KEY:
            path += "'"  # keys that contain dots can collide
        tensors[path] = value.detach()
        return _TensorRef(path)
    if isinstance(value, Mapping):
        return {key: _pack(item, f"{path}.{key}" if path else str(key), tensors) for key, item in value.items()}
    if type(value) in (list, tuple) and not _has_only_scalars(value):
        return type(value)(_pack(item, f"{path}.{index}", tensors) for index, item in enumerate(value))
    return value


def _has_only_scalars(values: Sequence[Any]) -> bool:
    """Return whether all values are scalars. A fast path for RNG states, which hold hundreds of numbers."""
    return {*map(type, values)} <= {int, float, str, bool, type(None)}


def _unpack(value: Any, tensors: Mapping[str, Tensor]) -> Any:
    if isinstance(value, _TensorRef):
        return tensors[value.name]
    if isinstance(value, dict):
        return {key: _unpack(item, tensors) for key, item in value.items()}
    if isinstance(value, list | tuple) and not _has_only_scalars(value):
        return type(value)(_unpack(item, tensors) for item in value)
    return value
