"""A rank's state in files: nested plain values and tensors, as a checkpoint of `torch.distributed.checkpoint`.

Each tensor stands under its path in the state, so that other tools find it; all else is pickled into one more tensor.
Reading therefore needs no state of the same shape to read into. What is pickled may name plain values only, so that a
checkpoint from elsewhere cannot run code.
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
from geartrain.common.write import writing
from geartrain.perf.trace.plain_pickle import load_plain

_REST = "everything else"
_TABLE = {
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
"""What PyTorch puts into the table of a checkpoint of tensors."""


def write_state(folder: Path, state: Mapping[str, Any]) -> None:
    """Write nested plain values and tensors: each tensor under its path, all else as one."""
    tensors: dict[str, Tensor] = {}
    rest = pickle.dumps(_pack(state, "", tensors))
    try:
        load_plain(rest, _is_place)
    except pickle.UnpicklingError as error:
        raise ConfigurationError(
            f"the state of this rank cannot be saved: {error}\n"
            "  let state_dict() give tensors, numbers, text, and lists and dictionaries of them"
        ) from error
    flat = {**tensors, _REST: torch.frombuffer(bytearray(rest), dtype=torch.uint8)}
    with writing(folder), _alone():
        try:
            save(flat, storage_writer=FileSystemWriter(folder), no_dist=True)
        except CheckpointException as error:
            raise _cause(error) from error


def read_state(folder: Path) -> Any:
    """What `write_state` wrote; tensors are on the CPU. ConfigurationError when it cannot be read."""
    try:
        reader = _PlainReader(folder)
        flat: dict[str, Any] = {}
        for name, found in reader.read_metadata().state_dict_metadata.items():
            if isinstance(found, TensorStorageMetadata):
                flat[name] = torch.empty(found.size, dtype=found.properties.dtype)
        with _alone():
            planner = DefaultLoadPlanner(flatten_state_dict=False)
            load(flat, storage_reader=reader, planner=planner, no_dist=True)
        return _unpack(load_plain(flat.pop(_REST).numpy().tobytes(), _is_place), flat)
    except (Exception, CheckpointException) as error:  # what a damaged one leads to is anybody's guess
        reason = _cause(error) if isinstance(error, CheckpointException) else error
        raise ConfigurationError(
            f"the state in {str(folder)!r} cannot be read: {reason}\n  resume from another checkpoint of the run"
        ) from error


class _PlainReader(FileSystemReader):
    """Reads the table of a checkpoint, which is pickled too, as plain values."""

    def read_metadata(self, *args: Any, **options: Any) -> Metadata:
        found = load_plain(Path(self.path, ".metadata").read_bytes(), _is_of_table)
        if not isinstance(found, Metadata):
            raise pickle.UnpicklingError(f"its table is a {type(found).__name__}")
        if any(Path(part.relative_path).name != part.relative_path for part in found.storage_data.values()):
            raise pickle.UnpicklingError("its table names files of another folder")
        return found


def _is_of_table(module: str, name: str) -> bool:
    return name in _TABLE.get(module, ()) or (module == "torch" and isinstance(getattr(torch, name, None), torch.dtype))


def _is_place(module: str, name: str) -> bool:
    return (module, name) == (__name__, _Place.__name__)


def _cause(error: CheckpointException) -> OSError:
    """What the system said: PyTorch's own writer reports a full disk as something else, on top of it."""
    failure = next(iter(error.failures.values()))
    first: BaseException | None = failure[0] if isinstance(failure, tuple) else failure
    found = first
    while found is not None:
        if isinstance(found, OSError):
            return found
        found = found.__cause__ or found.__context__
    return OSError(f"{type(first).__name__}: {first}")


@contextmanager
def _alone() -> Iterator[None]:
    """A rank that saves by itself is meant."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="torch.distributed is disabled")
        yield


@dataclass(frozen=True)
class _Place:
    """Where a tensor was."""

    name: str


def _pack(value: Any, path: str, tensors: dict[str, Tensor]) -> Any:
    if isinstance(value, Tensor):
        while path in tensors or path == _REST:
            path += "'"  # names with dots in them may meet
        tensors[path] = value.detach()
        return _Place(path)
    if isinstance(value, Mapping):
        return {key: _pack(item, f"{path}.{key}" if path else str(key), tensors) for key, item in value.items()}
    if type(value) in (list, tuple) and not _is_plain(value):
        return type(value)(_pack(item, f"{path}.{index}", tensors) for index, item in enumerate(value))
    return value


def _is_plain(values: Sequence[Any]) -> bool:
    """Whether there can be no tensor in it: states of random streams have hundreds of numbers."""
    return {*map(type, values)} <= {int, float, str, bool, type(None)}


def _unpack(value: Any, tensors: Mapping[str, Tensor]) -> Any:
    if isinstance(value, _Place):
        return tensors[value.name]
    if isinstance(value, dict):
        return {key: _unpack(item, tensors) for key, item in value.items()}
    if isinstance(value, list | tuple) and not _is_plain(value):
        return type(value)(_unpack(item, tensors) for item in value)
    return value
