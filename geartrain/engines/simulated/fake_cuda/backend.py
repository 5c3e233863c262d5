"""The device type under which PyTorch's core knows the stand-in.

The core keeps one type of accelerator free for others, "PrivateUse1", and lets Python answer what autograd asks of a
device: whether it is there, and for its current stream. So tensors that a script has put on "cuda" are of that type
inside, and `geartrain.engines.simulated.fake_cuda.places` calls them by the name that the script gave.
"""

from __future__ import annotations

import ctypes
import os
import sys
from typing import Any

import torch
from torch.utils import backend_registration

from geartrain.common.errors import ConfigurationError

core: Any = torch._C
"""The core's functions and classes; its stubs lack most that the stand-in needs."""

NAME = "simulated_cuda"
"""What the core calls the type, in messages of its own."""

_CUDA, _LAZY = 1, 17  # numbers of device types

_kept: list[Any] = []  # the core does not keep these alive


class _Hooks(core._acc.PrivateUse1Hooks):  # type: ignore[misc]
    def is_available(self) -> bool:
        return True

    def has_primary_context(self, device: int) -> bool:
        return True

    def is_built(self) -> bool:
        return True


class _Guard(core._acc.DeviceGuard):  # type: ignore[misc]
    def type_(self) -> Any:
        return core._autograd.DeviceType.PrivateUse1


def claim() -> None:
    """Make the free type an accelerator of this process, for good. ConfigurationError when another package has it."""
    known = core._get_privateuse1_backend_name()
    if known == NAME:
        return
    if known != "privateuseone":
        raise ConfigurationError(
            f"GPUs cannot be simulated together with the devices {known!r}, which another package registered; "
            "run without it, or use --no-fake-cuda"
        )
    backend_registration.rename_privateuse1_backend(NAME)
    setattr(torch, NAME, torch.cuda)  # which is asked to initialise the device when the first tensor is made there
    sys.modules[f"torch.{NAME}"] = torch.cuda
    _kept.extend((_Hooks(), _Guard()))
    core._acc.register_python_privateuseone_hook(_kept[0])
    core._acc.register_python_privateuseone_device_guard(_kept[1])
    _guard_cuda()


def registrar(space: str) -> Any:
    """What registers kernels of a namespace of operations ("_": of all) with the dispatcher, for good."""
    library = torch.library.Library(space, "IMPL")
    _kept.append(library)
    return library.m


def _guard_cuda() -> None:
    """Let the core take "cuda" for a device, too, where a script's own word for it gets there.

    PyTorch makes a guard that does nothing (`_ensureCUDADeviceGuardSet`) where there is one that counts no devices.
    A build without CUDA has none at all; that of lazy tensors, which nobody uses here, counts none.
    """
    name = "libc10.dylib" if sys.platform == "darwin" else "libc10.so"
    library = ctypes.CDLL(os.path.join(os.path.dirname(torch.__file__), "lib", name))
    guards = (ctypes.c_void_p * (_LAZY + 1)).in_dll(library, "_ZN3c104impl26device_guard_impl_registryE")
    if not guards[_CUDA]:
        guards[_CUDA] = guards[_LAZY]
    core._ensureCUDADeviceGuardSet()
