"""What scripts see and say of the place of a tensor: `cuda:0`, in `tensor.device`, in `.to(...)`, as a whole number."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from geartrain.engines.simulated.fake_cuda.backend import NAME, core
from geartrain.engines.simulated.fake_cuda.labels import Labels

_MOST = 64
_PLAIN = (Tensor, torch.nn.Parameter)

_TrueDevice = torch.device
_base: Any = core.TensorBase
_device_of, _index_of = _base.device.__get__, _base.get_device
_shown: list[torch.device] = [_TrueDevice("cuda", index) for index in range(_MOST)]


def shown(device: Any) -> torch.device:
    """The core's word for a device as scripts know it."""
    known: torch.device = _shown[device.index or 0] if device.type == NAME else device
    return known


class Places:
    """Translates the devices that a script names.

    Args:
        labels: changes tensors' devices.
        current: the index of the current device.
    """

    def __init__(self, labels: Labels, current: Callable[[], int]) -> None:
        self._labels, self._current = labels, current
        self._inner = [_TrueDevice(NAME, index) for index in range(_MOST)]

    def inner(self, device: Any) -> Any:
        """A device of a script as the core knows it; anything else as it is."""
        if isinstance(device, str):
            if not device.startswith("cuda"):
                return device
            device = _TrueDevice(device)
        if isinstance(device, _TrueDevice) and device.type == "cuda":
            return self._inner[self._current() if device.index is None else device.index]
        return device

    def install(self) -> None:
        """Replace what says where a tensor is, and what brings one elsewhere."""
        tensor: Any = Tensor
        tensor.device, tensor.is_cuda = property(_shown_device), property(_is_cuda)
        tensor.data = property(_base.data.__get__, self._set_data)
        tensor.to, tensor.new_tensor = self._translating(_base.to), self._translating(_base.new_tensor)
        tensor.cuda, tensor.type = self._make_cuda(), _type
        tensor._make_wrapper_subclass = staticmethod(self._translating(_base._make_wrapper_subclass))
        torch.as_tensor = self._translating(torch.as_tensor)
        namespace: Any = torch
        namespace._has_compatible_shallow_copy_type = _may_take_data
        group, key_of = core._group_tensors_by_device_and_dtype, core._dispatch_key_for_device
        core._group_tensors_by_device_and_dtype = lambda *args: {
            (device and shown(device), dtype): tensors for (device, dtype), tensors in group(*args).items()
        }
        core._dispatch_key_for_device = lambda device: key_of(NAME if device == "cuda" else device)

    def _translating(self, function: Callable[..., Any]) -> Callable[..., Any]:
        inner = self.inner

        @functools.wraps(function)
        def translating(*args: Any, **kwargs: Any) -> Any:
            if "device" in kwargs:
                kwargs["device"] = inner(kwargs["device"])
            elif len(args) > 1:
                args = (args[0], *map(inner, args[1:]))
            return function(*args, **kwargs)

        return translating

    def _make_cuda(self) -> Callable[..., Any]:
        inner = self.inner

        def cuda(
            self: Tensor, device: Any = None, non_blocking: bool = False, memory_format: Any = torch.preserve_format
        ) -> Any:
            place = inner("cuda" if device is None else device)
            return _base.to(self, place, non_blocking=non_blocking, memory_format=memory_format)

        return cuda

    def _set_data(self, tensor: Tensor, data: Tensor) -> None:
        """`tensor.data = ...` may move it to another device, as `Module.to` does with parameters."""
        before, after = _index_of(tensor), _index_of(data)
        if before != after and type(tensor) in _PLAIN and type(data) in _PLAIN:
            if before >= 0:
                self._labels.take(tensor)
            if after >= 0:
                self._labels.put(tensor, after)
        _base.data.__set__(tensor, data)


def _shown_device(self: Tensor) -> torch.device:
    if type(self) in _PLAIN:
        index = _index_of(self)
        if index >= 0:
            place: torch.device = _shown[index]
            return place
    return shown(_device_of(self))


def _is_cuda(self: Tensor) -> bool:
    return _shown_device(self).type == "cuda"


def _type(self: Tensor, dtype: Any = None, non_blocking: bool = False, **kwargs: Any) -> Any:
    """`tensor.type()` is a text; with a type it converts."""
    if dtype is None:
        return str(_base.type(self)).replace(NAME, "cuda")
    name = dtype if isinstance(dtype, str) else f"{getattr(dtype, '__module__', '')}.{getattr(dtype, '__name__', '')}"
    if name.startswith("torch.cuda."):
        return self.cuda().to(_base.type(torch.empty(0), name.replace(".cuda", "")).dtype)
    return _base.type(self, dtype, non_blocking=non_blocking, **kwargs)


def _may_take_data(input: Tensor, from_: Tensor) -> bool:
    """Whether `input.data = from_` is possible: between any two devices, as with CUDA."""
    return type(input) in _PLAIN and type(from_) in _PLAIN and input.layout == from_.layout


class _DeviceMeta(type):
    # Bound to the true class, and no descriptor: `isinstance(x, torch.device)` stays as fast as it was.
    __instancecheck__ = _TrueDevice.__instancecheck__
    __subclasscheck__ = _TrueDevice.__subclasscheck__

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        return shown(_TrueDevice(*args, **kwargs))


class DeviceClass:
    """Stands for `torch.device`, since `torch.device(0)` would name the core's own type of accelerator.

    The compiler knows the true class only, and gets it back when a script compiles before it turns to a GPU.

    Args:
        compiles_first: called in that case, too.
    """

    def __init__(self, compiles_first: Callable[[], None]) -> None:
        self._compiles_first = compiles_first
        self._class = _DeviceMeta("device", (), {"__module__": "torch", "__doc__": _TrueDevice.__doc__})
        self._compile = torch.compile

    def replace(self) -> None:
        """Put it in place, until a script compiles."""
        namespace: Any = torch
        namespace.device = self._class
        namespace.compile = self._compiling

    @property
    def _compiling(self) -> Callable[..., Any]:
        @functools.wraps(self._compile)
        def compiling(*args: Any, **kwargs: Any) -> Any:
            if not torch.cuda.is_initialized():
                namespace: Any = torch
                namespace.device = _TrueDevice
                self._compiles_first()
            return self._compile(*args, **kwargs)

        return compiling
