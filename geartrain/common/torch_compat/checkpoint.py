"""The private parts of the `torch.distributed.checkpoint` file format. Slow to import."""

from __future__ import annotations

from typing import Any

from torch.distributed.checkpoint.filesystem import _StorageInfo

_METADATA_CLASSES = (
    "BytesStorageMetadata",
    "ChunkStorageMetadata",
    "Metadata",
    "MetadataIndex",
    "StorageMeta",
    "TensorProperties",
    "TensorStorageMetadata",
    "_MEM_FORMAT_ENCODING",
)

METADATA_PICKLE_GLOBALS = frozenset(
    {
        "torch.Size",
        "builtins.getattr",  # early Python 3.11 releases pickle enum members with it; the parser calls nothing
        "torch.serialization._get_layout",
        "torch.distributed.checkpoint.filesystem._StorageInfo",
        *(f"torch.distributed.checkpoint.metadata.{name}" for name in _METADATA_CLASSES),
        *(f"{module}.{name}" for module in ("pathlib", "pathlib._local") for name in ("PosixPath", "WindowsPath")),
    }
)
"""The names, other than dtypes, that PyTorch pickles into a checkpoint's `.metadata`."""


def make_storage_info(relative_path: str, offset: int, length: int) -> Any:
    """Return the record of where in which file a shard is stored."""
    return _StorageInfo(relative_path, offset, length)
