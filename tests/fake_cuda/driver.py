"""Supplies the C++ bindings behind `torch.cuda` and `torch.accelerator`. Their Python code stays in place."""

import functools
import os
from dataclasses import asdict
from types import SimpleNamespace

import torch
from torch.utils._device import _device_constructors

from geartrain.common.torch_compat.autocast import CudaAutocast
from tests.fake_cuda import backend, kernels, memory, nccl, streams, tensors
from tests.fake_cuda.streams import current


def install(num_gpus):
    """Give this process fake GPUs, of which it may use one. This cannot be undone."""
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    _device_constructors()  # caches the factories that `with torch.device(...)` affects, before they are wrapped
    backend.install()
    for name, binding in _bindings(num_gpus).items():
        setattr(torch._C, name, binding)
    torch.cuda._exchange_device = _exchange_device
    torch.cuda._maybe_exchange_device = functools.partial(_exchange_device)  # Dynamo needs a distinct object
    torch.cuda._get_device_properties = _device_properties
    torch.cuda._device_count_nvml = lambda: num_gpus
    torch.cuda.graphs._cuda_isCurrentStreamCapturing = lambda: False  # imported by name; PyTorch 2.10 calls it
    torch.cuda._is_in_bad_fork = lambda: False
    torch.cuda._cudart = SimpleNamespace(cudaMemGetInfo=_free_and_total_bytes)
    torch.cuda._queued_calls.clear()  # checks of the hardware
    torch.cuda.default_generators = tuple(backend.cuda_generator(index) for index in range(num_gpus))
    torch.Generator = _GeneratorType("Generator", (), {})
    for module in (torch, torch.cuda):
        module.Stream = streams.Stream
        module.Event = streams.Event
    tensors.install()
    kernels.install()
    nccl.install()
    _install_autocast()
    _run_backward_in_calling_thread()


def _bindings(num_gpus):
    return {
        "_cuda_init": lambda: None,
        "_cuda_getDeviceCount": lambda: num_gpus,
        "_cuda_getDevice": lambda: current.device,
        "_cuda_setDevice": _exchange_device,
        "_cuda_getCurrentStream": lambda index: (current.stream, index, backend.CUDA_TYPE),
        "_cuda_getDefaultStream": lambda index: (0, index, backend.CUDA_TYPE),
        "_cuda_setStream": _set_stream,
        "_cuda_isCurrentStreamCapturing": lambda: False,
        "_cuda_synchronize": streams.synchronize_device,
        "_cuda_sleep": kernels.sleep,
        "_cuda_emptyCache": lambda: None,
        "_cuda_memoryStats": lambda index: {
            key: {"all": asdict(memory.gpu)} for key in ("allocated_bytes", "reserved_bytes")
        },
        "_cuda_resetPeakMemoryStats": memory.gpu.reset_peak,
        "_cuda_hostMemoryStats": lambda: {"allocated_bytes": asdict(memory.pinned)},
        "_cuda_resetPeakHostMemoryStats": memory.pinned.reset_peak,
        "_nccl_version": lambda: 2 << 32 | 27 << 16,
        "_nccl_version_suffix": lambda: b"",
        "_get_accelerator": lambda *args: torch.device("cuda"),
        "_accelerator_getAccelerator": lambda: torch.device("cuda"),
        "_accelerator_getDeviceIndex": lambda: current.device,
        "_accelerator_setDeviceIndex": _exchange_device,
        "_accelerator_getStream": torch.cuda.current_stream,
        "_accelerator_setStream": torch.cuda.set_stream,
        "_accelerator_synchronizeDevice": streams.synchronize_device,
    }


def _exchange_device(index):
    torch.cuda.init()
    if index >= torch.cuda.device_count():
        raise RuntimeError(f"CUDA error: invalid device ordinal {index}")
    previous = current.device
    if index >= 0:
        current.device = index
    return previous


def _set_stream(stream_id, device_index, device_type):
    current.stream = stream_id
    current.device = device_index


def _device_properties(index):
    return SimpleNamespace(
        name="NVIDIA A100-SXM4-80GB", uuid=f"fake-{index}", major=8, minor=0, total_memory=memory.CAPACITY
    )


def _free_and_total_bytes(index):
    return memory.CAPACITY - memory.gpu.current, memory.CAPACITY


class _GeneratorType(type):
    def __instancecheck__(cls, instance):
        return isinstance(instance, torch._C.Generator)

    def __call__(cls, device="cpu"):
        if str(device).startswith("cuda"):
            return backend.cuda_generator(torch.cuda._get_device_index(device, optional=True))
        return torch._C.Generator(device)


def _install_autocast():
    autocast = CudaAutocast("AutocastPrivateUse1", "cuda", lambda tensor: tensor.is_cuda)
    autocast.register()
    set_enabled = torch.set_autocast_enabled
    clear_cache = torch.clear_autocast_cache

    def set_enabled_for_backend(device_type, enabled):
        set_enabled(device_type, enabled)
        if device_type == "cuda":
            set_enabled(backend.NAME, enabled)

    def clear_both_caches():
        autocast.cast_cache.clear()
        clear_cache()

    torch.set_autocast_enabled = set_enabled_for_backend
    torch.clear_autocast_cache = clear_both_caches


def _run_backward_in_calling_thread():
    """Autograd has no threads for a device that was registered after its first use."""
    run_backward = torch.autograd.graph._engine_run_backward

    def run_single_threaded(*args, **kwargs):
        with torch.autograd.set_multithreading_enabled(False):
            return run_backward(*args, **kwargs)

    torch.autograd.graph._engine_run_backward = run_single_threaded
    torch.autograd._engine_run_backward = run_single_threaded
