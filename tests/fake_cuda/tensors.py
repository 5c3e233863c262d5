"""Makes tensors and storages of the fake backend appear as "cuda" in Python, and provides pinned memory."""

import functools

import torch
from torch import Tensor, UntypedStorage
from torch._C import StorageBase, TensorBase

from tests.fake_cuda import backend, memory, sanitizer, streams

_FACTORIES = ("empty", "empty_like", "empty_strided", "full", "ones", "tensor", "zeros", "zeros_like")
_group_tensors = torch._C._group_tensors_by_device_and_dtype
_has_compatible_type = torch._has_compatible_shallow_copy_type


def install():
    Tensor.device = _Property(TensorBase.device, lambda tensor: _to_cuda(TensorBase.device.__get__(tensor)))
    Tensor.is_cuda = _Property(TensorBase.is_cuda, lambda tensor: tensor.device.type == "cuda")
    Tensor.data = _Property(TensorBase.data, TensorBase.data.__get__, _set_data)
    Tensor.to = _with_backend_device(TensorBase.to)
    Tensor.cuda = lambda tensor, device="cuda", **options: tensor.to(device or "cuda", **options)
    Tensor.new_tensor = _new_tensor
    Tensor._make_wrapper_subclass = staticmethod(_with_backend_device(TensorBase._make_wrapper_subclass))
    torch.tensor = _with_backend_device(torch.tensor)
    torch.as_tensor = _with_backend_device(torch.as_tensor)
    torch._has_compatible_shallow_copy_type = _can_set_data
    torch._C._group_tensors_by_device_and_dtype = _group_by_device_and_dtype

    UntypedStorage.__new__ = _new_storage
    UntypedStorage.device = property(_storage_device)
    UntypedStorage.resize_ = _resize_storage

    Tensor.is_pinned = memory.is_pinned
    Tensor.pin_memory = lambda tensor: tensor if tensor.is_pinned() else memory.pin(tensor.clone())
    for name in _FACTORIES:
        setattr(torch, name, _with_pinning(getattr(torch, name)))
    for name in ("item", "tolist"):
        setattr(Tensor, name, _with_host_read_check(getattr(Tensor, name)))


class _Property(property):
    """Replaces a property of `Tensor`. Subclasses still recognize its getter in `__torch_function__`."""

    def __init__(self, original, getter, setter=None):
        super().__init__(getter, setter)
        self.__get__ = original.__get__


def _to_cuda(device):
    return torch.device("cuda", device.index or 0) if device.type == backend.NAME else device


def _to_backend(value):
    if isinstance(value, str | torch.device) and str(value).startswith("cuda"):
        index = torch.device(value).index
        return torch.device(backend.NAME, streams.current.device if index is None else index)
    return value


def _with_backend_device(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*map(_to_backend, args), **{name: _to_backend(value) for name, value in kwargs.items()})

    return wrapper


def _new_tensor(tensor, data, *, device=None, **options):
    return TensorBase.new_tensor(tensor, data, device=_to_backend(device or tensor.device), **options)


def _group_by_device_and_dtype(*args):
    return {(_to_cuda(device), dtype): tensors for (device, dtype), tensors in _group_tensors(*args).items()}


def _is_plain(tensor):
    keys = torch._C._dispatch_keys(tensor)
    return not any(keys.has(getattr(torch.DispatchKey, name)) for name in ("Python", "Meta", "Sparse"))


def _can_set_data(tensor, data):
    return (_is_plain(tensor) and _is_plain(data)) or _has_compatible_type(tensor, data)


def _set_data(tensor, data):
    """Set `tensor.data`, which may change the device, as in `Module.to`."""
    if _is_plain(tensor) and _is_plain(data):
        with torch._C.DisableTorchFunction():
            backend.relabel(tensor, data.get_device())
    TensorBase.data.__set__(tensor, data)


def _new_storage(cls, *args, **kwargs):
    if not str(kwargs.get("device")).startswith("cuda"):
        return StorageBase.__new__(cls, *args, **kwargs)
    storage = StorageBase.__new__(cls, *args)
    memory.track(storage, _to_backend(kwargs["device"]).index)
    return storage


def _storage_device(storage):
    if hasattr(storage, "gpu_index"):
        return torch.device("cuda", storage.gpu_index)
    return StorageBase.device.__get__(storage)


def _resize_storage(storage, nbytes):
    StorageBase.resize_(storage, nbytes)
    if hasattr(storage, "gpu_index"):
        memory.track(storage, storage.gpu_index)
    return storage


def _with_pinning(factory):
    @functools.wraps(factory)
    def wrapper(*args, pin_memory=False, **kwargs):
        tensor = factory(*args, **kwargs)
        return memory.pin(tensor) if pin_memory else tensor

    return wrapper


def _with_host_read_check(method):
    @functools.wraps(method)
    def wrapper(tensor):
        if type(tensor) is Tensor and tensor.is_pinned():
            sanitizer.check_host_read(tensor)
        return method(tensor)

    return wrapper
