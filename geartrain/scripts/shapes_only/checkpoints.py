"""Saves, loads and pickles tensors in shapes-only mode without reading or writing the data of large ones.

Made-up weights must neither fill the disk nor replace a real checkpoint. So a file that would contain placeholders is
kept in this process instead, where the script can rename it and load it again.
"""

from __future__ import annotations

import functools
import io
import math
import os
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any

import torch
from torch import Tensor

from geartrain.scripts.fake_cuda.import_hooks import patch_on_import
from geartrain.scripts.shapes_only import storage
from geartrain.scripts.shapes_only.operators import MAX_CPU_FLOAT_BYTES
from geartrain.scripts.shapes_only.placeholder_values import record_placeholder_use

_SAFETENSORS_FLOAT_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
}

_unwritten_files: dict[str, bytes | None] = {}
"""By absolute path, the files that were not written: their `torch.save` bytes, or None for other formats."""


class _TorchSaveState(threading.local):
    has_placeholder: bool | None = None  # None outside `torch.save` to a file


_current_save = _TorchSaveState()


def install_checkpoint_hooks() -> None:
    """Permanently patch the saving, loading and pickling of tensors to work with those that hold no data."""
    tensor: Any = Tensor
    tensor.__reduce_ex__ = _pickle_without_data(tensor.__reduce_ex__)
    torch.serialization.add_safe_globals([_unpickle_placeholder_tensor])
    torch.save, torch.load = _wrap_save_to_memory(torch.save), _wrap_load_from_memory(torch.load)
    os.rename, os.replace = _wrap_rename_in_memory(os.rename), _wrap_rename_in_memory(os.replace)
    patch_on_import(
        {
            "safetensors": _patch_safe_open,
            "safetensors.torch": _patch_safetensors_torch,
            "torch.distributed.checkpoint": _patch_distributed_checkpoint,
        }
    )


def _absolute_path(file: Any) -> str:
    """Return the absolute path of a file name or an open file, or "" if it is a stream without a name."""
    file = getattr(file, "name", None) if isinstance(file, io.IOBase) else file
    return os.path.abspath(os.fsdecode(file)) if isinstance(file, str | bytes | os.PathLike) else ""


def _pickle_without_data(reduce: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(reduce)
    def reduce_without_data(tensor: Tensor, protocol: int) -> Any:
        if type(tensor) is not Tensor or not storage.is_placeholder(tensor):  # a subclass pickles its plain tensors
            return reduce(tensor, protocol)
        if _current_save.has_placeholder is not None:
            _current_save.has_placeholder = True
        elif storage.is_dataless(tensor):
            record_placeholder_use("pickle")
        if not storage.is_dataless(tensor):
            return reduce(tensor, protocol)
        like = torch.empty(0, dtype=tensor.dtype, device=tensor.device)  # `map_location` applies to this tensor
        return _unpickle_placeholder_tensor, (
            like,
            tuple(tensor.shape),
            storage.constant_fill_value(tensor),
            tensor.requires_grad,
        )

    return reduce_without_data


def _unpickle_placeholder_tensor(like: Tensor, shape: tuple[int, ...], value: Any, requires_grad: bool) -> Tensor:
    tensor = like.new_full(shape, value)
    storage.mark_placeholder(tensor)
    return tensor.requires_grad_(requires_grad)


def _wrap_save_to_memory(save: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(save)
    def save_unless_placeholder(obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        if isinstance(f, io.BytesIO):  # part of a message, or of an enclosing save
            return save(obj, f, *args, **kwargs)
        path = _absolute_path(f)
        buffer = io.BytesIO()
        _current_save.has_placeholder = False
        try:
            save(obj, buffer, *args, **kwargs)
            if _current_save.has_placeholder:
                record_placeholder_use("checkpoint")
                _unwritten_files[path] = buffer.getvalue() if path else None
            else:
                _unwritten_files.pop(path, None)
                save(obj, f, *args, **kwargs)
        finally:
            _current_save.has_placeholder = None

    return save_unless_placeholder


def _wrap_load_from_memory(load: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(load)
    def load_from_memory_or_disk(f: Any, *args: Any, **kwargs: Any) -> Any:
        content = _unwritten_files.get(_absolute_path(f))
        if content is None:
            return load(f, *args, **kwargs)
        return load(io.BytesIO(content), *args, **kwargs | {"mmap": False})

    return load_from_memory_or_disk


def _wrap_rename_in_memory(rename: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(rename)
    def rename_in_memory_or_on_disk(src: Any, dst: Any, **kwargs: Any) -> None:
        if _absolute_path(src) in _unwritten_files:
            _unwritten_files[_absolute_path(dst)] = _unwritten_files.pop(_absolute_path(src))
        else:
            rename(src, dst, **kwargs)

    return rename_in_memory_or_on_disk


class _DatalessSlice:
    """A large floating-point tensor in a safetensors file. Indexing it reads nothing."""

    def __init__(self, stored: Any, like: Tensor, device: Any) -> None:
        self.get_shape = stored.get_shape
        self.get_dtype = stored.get_dtype
        self._like = like
        self._device = device

    def __getitem__(self, index: Any) -> Tensor:
        tensor = torch.ones(self._like[index].shape, dtype=self._like.dtype, device=self._device)
        storage.mark_placeholder(tensor)
        return tensor


class _SafetensorsFile:
    """Wraps an open safetensors file, so that pretrained weights take no memory."""

    def __init__(self, file: Any, device: Any) -> None:
        self._file = file
        self._device = device

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def __enter__(self) -> _SafetensorsFile:
        return self

    def __exit__(self, *exception: Any) -> None:
        self._file.__exit__(*exception)

    def get_slice(self, name: str) -> Any:
        stored = self._file.get_slice(name)
        dtype = _SAFETENSORS_FLOAT_DTYPES.get(stored.get_dtype())
        if dtype is None or math.prod(stored.get_shape()) * dtype.itemsize <= MAX_CPU_FLOAT_BYTES:
            return stored
        return _DatalessSlice(stored, torch.empty(stored.get_shape(), dtype=dtype, device="meta"), self._device)

    def get_tensor(self, name: str) -> Any:
        stored = self.get_slice(name)
        return stored[...] if isinstance(stored, _DatalessSlice) else self._file.get_tensor(name)

    def get_tensors(self) -> dict[str, Any]:
        return {name: self.get_tensor(name) for name in self._file.offset_keys()}


def _patch_safe_open(module: Any) -> None:
    safe_open = module.safe_open

    def open_without_data(filename: Any, framework: str, device: Any = "cpu", **options: Any) -> Any:
        file = safe_open(filename, framework, device, **options)
        return _SafetensorsFile(file, device or "cpu") if framework in ("pt", "torch", "pytorch") else file

    module.safe_open = open_without_data


def _patch_safetensors_torch(module: Any) -> None:
    import safetensors

    save_file = module.save_file

    @functools.wraps(save_file)
    def save_unless_placeholder(tensors: Mapping[str, Tensor], filename: Any, *args: Any, **kwargs: Any) -> None:
        if any(type(tensor.data) is not Tensor or storage.is_placeholder(tensor) for tensor in tensors.values()):
            record_placeholder_use("checkpoint")
            _unwritten_files[_absolute_path(filename)] = None
        else:
            _unwritten_files.pop(_absolute_path(filename), None)
            save_file(tensors, filename, *args, **kwargs)

    module.save_file = save_unless_placeholder
    module.safe_open = safetensors.safe_open


def _patch_distributed_checkpoint(module: Any) -> None:
    def skip_save(*args: Any, **kwargs: Any) -> None:
        record_placeholder_use("checkpoint")

    def skip_async_save(*args: Any, **kwargs: Any) -> Future[None]:
        skip_save()
        future = Future[None]()
        future.set_result(None)
        return future

    for owner in (module, module.state_dict_saver):
        owner.save = skip_save
        owner.save_state_dict = skip_save
        owner.async_save = skip_async_save
