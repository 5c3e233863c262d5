"""Registers the fake GPU as PyTorch's "PrivateUse1" backend, and moves tensors to it without copying.

Two fields of a `TensorImpl` decide where a tensor lives: its device and its dispatch keys. PyTorch has no API to change
them, so this module finds their offsets and writes to them. The storage remains ordinary CPU memory.
"""

import ctypes
import functools
import re
import sys
from pathlib import Path

import torch

NAME = "fake_cuda"
"""The device type in C++, and so in some of PyTorch's error messages. Python code sees "cuda"."""

# Values of c10::DeviceType
CPU_TYPE = 0
CUDA_TYPE = 1
LAZY_TYPE = 17
BACKEND_TYPE = 20

_CPU_DEVICE_BITS = 0xFF00  # index -1, type 0
_TENSOR_IMPL_BYTES = 192
_GENERATOR_IMPL_BYTES = 128
_VTABLE_HEADER_SLOTS = 2

kept_alive = []
"""Objects that C++ refers to without owning them."""


class _Hooks(torch._C._acc.PrivateUse1Hooks):
    def is_available(self):
        return True

    def has_primary_context(self, device):
        return True

    def is_built(self):
        return True


class _DeviceGuard(torch._C._acc.DeviceGuard):
    def type_(self):
        return torch._C._autograd.DeviceType.PrivateUse1


def install():
    torch.utils.rename_privateuse1_backend(NAME)
    setattr(torch, NAME, torch.cuda)  # PyTorch calls this module to initialize the device
    sys.modules[f"torch.{NAME}"] = torch.cuda
    hooks = _Hooks()
    guard = _DeviceGuard()
    kept_alive.extend([hooks, guard])
    torch._C._acc.register_python_privateuseone_hook(hooks)
    torch._C._acc.register_python_privateuseone_device_guard(guard)

    library = ctypes.CDLL(torch._C.__file__)
    guards = (ctypes.c_void_p * (BACKEND_TYPE + 1)).in_dll(library, "_ZN3c104impl26device_guard_impl_registryE")
    # "cuda" also reaches C++. PyTorch gives it a no-op guard if the current one has no devices, like that of "lazy".
    guards[CUDA_TYPE] = guards[LAZY_TYPE]
    torch._C._ensureCUDADeviceGuardSet()
    _use_native_exchange_stream(guards)
    _tensor_layout()


def _use_native_exchange_stream(guards):
    """Give the backend's device guard the CPU guard's `exchangeStream`, which also does nothing.

    Autograd calls it in a destructor. The original calls into Python, which aborts the process if backward has raised.
    """
    header = Path(torch.__file__).parent / "include/c10/core/impl/DeviceGuardImplInterface.h"
    code = re.sub(r"/\*.*?\*/|//[^\n]*", "", header.read_text(encoding="utf-8"), flags=re.DOTALL)
    slots = []
    for name in re.findall(r"\bvirtual\b[^(;]*?(~?\w+)\s*\(", code):
        slots.append(name)
        if name.startswith("~"):  # a destructor takes two slots (Itanium C++ ABI, section 2.5.2)
            slots.append(name)

    word = ctypes.c_size_t
    vtable_type = word * (_VTABLE_HEADER_SLOTS + len(slots))
    header_bytes = _VTABLE_HEADER_SLOTS * ctypes.sizeof(word)
    vtable_pointer = word.from_address(guards[BACKEND_TYPE])
    vtable = vtable_type.from_buffer_copy(vtable_type.from_address(vtable_pointer.value - header_bytes))
    cpu_methods = vtable_type.from_address(word.from_address(guards[CPU_TYPE]).value)
    slot = slots.index("exchangeStream")
    vtable[_VTABLE_HEADER_SLOTS + slot] = cpu_methods[slot]
    kept_alive.append(vtable)
    vtable_pointer.value = ctypes.addressof(vtable) + header_bytes


def _find_offsets(tensor, field_type, value):
    offsets = range(0, _TENSOR_IMPL_BYTES, ctypes.sizeof(field_type))
    return {offset for offset in offsets if field_type.from_address(tensor._cdata + offset).value == value}


@functools.cache
def _tensor_layout():
    """Return the offsets of a tensor's device and dispatch keys, and the bits in which the two devices' keys differ."""
    on_cpu = torch.empty(2, 3)
    on_gpu = torch._C._acc.create_empty_tensor((2, 3), torch.float32)
    cpu_keys = torch._C._dispatch_keys(on_cpu).raw_repr()
    gpu_keys = torch._C._dispatch_keys(on_gpu).raw_repr()
    (keys_offset,) = _find_offsets(on_cpu, ctypes.c_uint64, cpu_keys) & _find_offsets(on_gpu, ctypes.c_uint64, gpu_keys)
    candidates = _find_offsets(on_cpu, ctypes.c_uint16, _CPU_DEVICE_BITS)
    (device_offset,) = candidates & _find_offsets(on_gpu, ctypes.c_uint16, BACKEND_TYPE)
    return device_offset, keys_offset, cpu_keys ^ gpu_keys


def relabel(tensor, index):
    """Put `tensor` on GPU `index`, or on the CPU if `index` is -1. Returns the same tensor."""
    device_offset, keys_offset, differing_keys = _tensor_layout()
    device = ctypes.c_uint16.from_address(tensor._cdata + device_offset)
    if (device.value == _CPU_DEVICE_BITS) != (index < 0):
        ctypes.c_uint64.from_address(tensor._cdata + keys_offset).value ^= differing_keys
    device.value = _CPU_DEVICE_BITS if index < 0 else index << 8 | BACKEND_TYPE
    return tensor


def cpu_view(tensor):
    """Return a CPU tensor that shares the memory of `tensor`."""
    return relabel(tensor.detach(), -1) if tensor.get_device() >= 0 else tensor


def cuda_generator(index):
    """Return a CPU generator that is labeled as GPU `index`, so that CPU operators reject it."""
    generator = torch._C.Generator()
    for offset in range(8, _GENERATOR_IMPL_BYTES, 8):
        device = ctypes.c_uint16.from_address(generator._cdata + offset)
        if device.value == _CPU_DEVICE_BITS:
            device.value = index << 8 | CUDA_TYPE
            if generator.device.type == "cuda":
                return generator
            device.value = _CPU_DEVICE_BITS
    raise RuntimeError(f"cannot find the device field of a generator in PyTorch {torch.__version__}")
