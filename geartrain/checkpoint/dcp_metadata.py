"""Reads the `.metadata` file of a PyTorch distributed checkpoint (DCP) without unpickling it.

The file is a pickle. Even an unpickler with an allow-list calls constructors with arguments from the file, and lets the
file modify the allowed classes. Here the opcodes are only parsed into containers, which are validated against a schema.
"""

from __future__ import annotations

import math
import pickletools
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field, NonNegativeInt
from torch.distributed.checkpoint.metadata import (
    BytesStorageMetadata,
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
    TensorStorageMetadata,
)

from geartrain.checkpoint.serialization import MAX_INDEX_BYTES, report_invalid_state
from geartrain.common.errors import ConfigurationError
from geartrain.common.input_files import read_bytes, validate_data
from geartrain.common.torch_compat.checkpoint import METADATA_PICKLE_GLOBALS, make_storage_info

DCP_METADATA_FILE = ".metadata"

_DTYPES = {f"torch.{name}": value for name, value in vars(torch).items() if isinstance(value, torch.dtype)}
_LITERAL_OPCODES = {"BININT", "BININT1", "BININT2", "LONG1", "SHORT_BINUNICODE", "BINUNICODE", "NONE"}
_CONSTANT_OPCODES: dict[str, Callable[[], Any]] = {
    "EMPTY_DICT": list,
    "EMPTY_LIST": list,
    "EMPTY_TUPLE": list,
    "NEWTRUE": lambda: True,
    "NEWFALSE": lambda: False,
}
_NUM_OPERANDS_BY_PICKLE_OPCODE = {"TUPLE1": 1, "TUPLE2": 2, "TUPLE3": 3, "APPEND": 1, "SETITEM": 2}


class _PickleParser:
    """Parses a pickle into inert values.

    Tuples become lists, dicts become lists of pairs, a class becomes its name, and an object becomes a dict of its
    attributes. Nothing is imported or called, and only strings are hashed.
    """

    def __init__(self) -> None:
        self._stack: list[Any] = []
        self._marks: list[int] = []
        self._memo: list[Any] = []

    def parse(self, data: bytes) -> Any:
        for opcode, argument, _ in pickletools.genops(data):
            if opcode.name not in ("PROTO", "FRAME", "STOP"):
                self._apply_opcode(opcode.name, argument)
        return self._stack.pop()

    def _apply_opcode(self, opcode: str, argument: Any) -> None:
        stack = self._stack
        if opcode in _LITERAL_OPCODES:
            stack.append(argument)
        elif opcode in _CONSTANT_OPCODES:
            stack.append(_CONSTANT_OPCODES[opcode]())
        elif opcode == "MARK":
            self._marks.append(len(stack))
        elif opcode == "MEMOIZE":
            self._memo.append(stack[-1])
        elif opcode in ("BINGET", "LONG_BINGET"):
            stack.append(self._memo[argument])
        elif opcode.startswith(("TUPLE", "APPEND", "SETITEM")):
            self._apply_container_opcode(opcode)
        elif opcode in ("STACK_GLOBAL", "REDUCE", "NEWOBJ", "BUILD"):
            second = stack.pop()
            first = stack.pop()
            stack.append(_pickled_object_as_plain_data(opcode, first, second))
        else:
            raise ValueError(f"{DCP_METADATA_FILE} uses the pickle opcode {opcode}, which is not allowed")

    def _apply_container_opcode(self, opcode: str) -> None:
        if opcode in _NUM_OPERANDS_BY_PICKLE_OPCODE:
            start = -_NUM_OPERANDS_BY_PICKLE_OPCODE[opcode]
        else:  # TUPLE, APPENDS and SETITEMS take everything since the last mark
            start = self._marks.pop()
        items = self._stack[start:]
        del self._stack[start:]
        if opcode.startswith("TUPLE"):
            self._stack.append(items)
        elif opcode.startswith("APPEND"):
            self._stack[-1].extend(items)
        else:  # keys and values alternate
            self._stack[-1].extend(zip(items[::2], items[1::2], strict=True))


def _pickled_object_as_plain_data(opcode: str, first: Any, second: Any) -> Any:
    if opcode == "STACK_GLOBAL":
        name = ".".join((first, second))
        if name not in METADATA_PICKLE_GLOBALS and name not in _DTYPES:
            raise ValueError(f"{DCP_METADATA_FILE} names {name}, which is not plain data")
        return name
    if opcode in ("REDUCE", "NEWOBJ"):  # a class and the arguments of its constructor
        if first == "torch.Size":
            return second[0]
        return {}
    # BUILD: an object and its state
    if isinstance(second[0], str):  # the state of `TensorProperties` is a tuple that starts with the dtype
        first["dtype"] = second[0]
    else:
        for key, value in second:
            if isinstance(key, str):
                first[key] = value
    return first


_Shape = Annotated[list[Annotated[int, Field(ge=0, lt=2**62)]], Field(max_length=64)]


@dataclass
class _TensorChunkSchema:
    offsets: _Shape
    sizes: _Shape


@dataclass
class _StorageMetadataSchema:
    """Schema of a distributed-checkpoint metadata entry. All fields are None for a non-tensor value."""

    properties: dict[str, str] | None = None
    size: _Shape | None = None
    chunks: list[_TensorChunkSchema] | None = None


@dataclass
class _MetadataIndexSchema:
    fqn: str
    offset: _Shape | None = None


@dataclass
class _ShardFileLocationSchema:
    relative_path: Annotated[str, Field(pattern=r"^\w+\.distcp$")]
    offset: NonNegativeInt
    length: NonNegativeInt


@dataclass
class _MetadataSchema:
    state_dict_metadata: list[tuple[str, _StorageMetadataSchema]]
    planner_data: list[tuple[str, tuple[str | int, ...]]]
    storage_data: list[tuple[_MetadataIndexSchema, _ShardFileLocationSchema]]


def read_dcp_metadata(folder: Path) -> Metadata:
    """Return the metadata of the distributed checkpoint in `folder`. Raises `ConfigurationError` if it is invalid."""
    path = folder / DCP_METADATA_FILE
    description = "checkpoint index"
    data = read_bytes(path, description, ConfigurationError, MAX_INDEX_BYTES)
    with report_invalid_state(folder):
        parsed = _PickleParser().parse(data)
        schema = validate_data(_MetadataSchema, parsed, repr(str(path)), description, ConfigurationError)
        entries = {key: _storage_metadata(entry) for key, entry in schema.state_dict_metadata}
        locations = {}
        for index, location in schema.storage_data:
            locations[MetadataIndex(index.fqn, index.offset)] = make_storage_info(**vars(location))
        return Metadata(state_dict_metadata=entries, planner_data=dict(schema.planner_data), storage_data=locations)


def _storage_metadata(entry: _StorageMetadataSchema) -> TensorStorageMetadata | BytesStorageMetadata:
    if entry.properties is None or entry.size is None or entry.chunks is None:
        return BytesStorageMetadata()
    chunks = [ChunkStorageMetadata(torch.Size(chunk.offsets), torch.Size(chunk.sizes)) for chunk in entry.chunks]
    return TensorStorageMetadata(TensorProperties(_DTYPES[entry.properties["dtype"]]), torch.Size(entry.size), chunks)


def check_checkpoint_complete(metadata: Metadata, folder: Path) -> None:
    """Raise `ValueError` unless the shards add up to their tensors and the files are large enough to hold them."""
    names = {location.relative_path for location in metadata.storage_data.values()}
    files = [folder / name for name in sorted(names)]
    for file in files:
        if file.is_symlink() or not file.is_file():
            raise ValueError(f"{file.name} is missing or not a regular file")
    # Tensors are allocated before they are read, so a forged shape could otherwise exhaust the memory.
    remaining_bytes = sum(file.stat().st_size for file in files)
    for key, entry in metadata.state_dict_metadata.items():
        if isinstance(entry, TensorStorageMetadata):
            numel = math.prod(entry.size)
            remaining_bytes -= numel * entry.properties.dtype.itemsize
            saved_numel = sum(math.prod(chunk.sizes) for chunk in entry.chunks)
            if remaining_bytes < 0 or saved_numel != numel:
                raise ValueError(f"the saved shards of {key} do not add up to its shape {tuple(entry.size)}")
