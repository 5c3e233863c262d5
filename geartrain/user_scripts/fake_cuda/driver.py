"""A fake CUDA driver that backs `torch.cuda` and `torch.accelerator` with a cluster's GPUs.

PyTorch's public functions, with their checks and messages, stay in place. This module supplies the `torch._C` bindings
that they call and that a CPU-only build lacks.
"""

from __future__ import annotations

import os
import sys
import threading
import warnings
import zlib
from collections import defaultdict
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch

from geartrain.common.torch_compat import fake_nccl_available
from geartrain.user_scripts.cuda_streams import GpuTimeline
from geartrain.user_scripts.fake_cuda import events
from geartrain.user_scripts.fake_cuda.backend import torch_c
from geartrain.user_scripts.fake_cuda.gpu_spec import FakeGpuSpec
from geartrain.user_scripts.fake_cuda.graphs.capture import check_not_capturing, graph_state
from geartrain.user_scripts.fake_cuda.memory import FakeCudaMemory

CUDA_VERSION = "12.6"
"""CUDA version reported to scripts. Like the NCCL version, it is PyTorch 2.13's default."""
NCCL_VERSION = (2, 27, 3)


_MEMORY_BUS_BITS = 5120
_DEFAULT_DEVICE_PROPERTIES = {
    "is_integrated": 0,
    "is_multi_gpu_board": 0,
    "max_threads_per_multi_processor": 2048,
    "max_threads_per_block": 1024,
    "warp_size": 32,
    "regs_per_multiprocessor": 65536,
    "shared_memory_per_block": 48 << 10,
    "shared_memory_per_block_optin": 163 << 10,
    "shared_memory_per_multiprocessor": 164 << 10,
    "L2_cache_size": 40 << 20,
}
"""Device properties that cluster files lack: A100 values from NVIDIA's compute capability tables."""


def hide_host_gpus() -> None:
    """Make a CUDA build see no real device, and keep the host's `CUDA_VISIBLE_DEVICES` from limiting fake ones."""
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    if hasattr(torch_c, "_cuda_getDeviceCount"):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            torch_c._cuda_getDeviceCount()  # C++ caches the first count.
    del os.environ["CUDA_VISIBLE_DEVICES"]


def hide_mps() -> None:
    """Hide the GPU of a Mac, which Lightning and others would prefer to the simulated ones."""
    torch_c._mps_is_available = lambda: False
    torch.backends.mps.is_available.cache_clear()


class _CurrentStreams(threading.local):
    """The calling thread's current stream ID on each device."""

    def __init__(self) -> None:
        self.by_device: dict[int, int] = defaultdict(int)


class FakeCudaDriver:
    """Manages the fake CUDA devices of one rank.

    Args:
        devices, streams, memory: The rank's GPU description, timeline and memory tracker.
        on_first_use: Called when the script first uses a GPU, before any tensor is created there.

    Attributes:
        index: Index of the current device.
        used: Whether the script has used a GPU.
        available: Whether PyTorch reports GPUs. A cluster without GPUs has them only once the script demands CUDA.
        sync_debug_mode: The level of `torch.cuda.set_sync_debug_mode`.
        on_synchronize: Callbacks that complete pending communication before the host waits for a device.
    """

    def __init__(
        self, devices: FakeGpuSpec, streams: GpuTimeline, memory: FakeCudaMemory, on_first_use: Callable[[], None]
    ) -> None:
        self.devices = devices
        self.streams = streams
        self.memory = memory
        self.index = 0
        self.used = False
        self._on_first_use = on_first_use
        self.available = devices.name != "cpu"
        self.on_synchronize: list[Callable[[], None]] = []
        self.sync_debug_mode = 0
        self._current_streams = _CurrentStreams()

    def install(self, generators: tuple[Any, ...]) -> None:
        """Install the fake bindings in `torch._C` and `torch.cuda`.

        Args:
            generators: One random number generator per device.
        """
        cuda: Any = torch.cuda
        for name, function in self._fake_torch_c_bindings().items():
            setattr(torch_c, name, function)
        cuda._exchange_device = self._exchange_device
        cuda._maybe_exchange_device = self._maybe_exchange_device
        cuda._lazy_init = self._wrap_lazy_init(cuda._lazy_init)
        cuda._device_count_nvml = lambda: -1  # NVML would count the real devices
        cuda._is_in_bad_fork = lambda: False  # A CUDA build sets this if the parent merely counted devices.
        cuda.default_generators = generators
        cuda._cudart = self._cudart_stub()
        cuda.nvtx._nvtx = _NoOpNvtx()
        version: Any = torch.version
        version.cuda = version.cuda or CUDA_VERSION  # torchvision compares it with the version that built it
        fake_nccl_available()
        torch_c._distributed_c10d._hash_tensors = _hash_tensors

    def device_count(self) -> int:
        """Return the number of devices visible to the script."""
        if not self.available:
            return 0
        cuda: Any = torch.cuda
        visible = cuda._parse_visible_devices() if "CUDA_VISIBLE_DEVICES" in os.environ else None
        return self.devices.count if visible is None else min(len(visible), self.devices.count)

    def _device_properties(self, index: int) -> Any:
        devices = self.devices
        major, minor = devices.capability
        return SimpleNamespace(
            name=devices.name,
            gcnArchName=devices.name,
            major=major,
            minor=minor,
            total_memory=devices.memory,
            multi_processor_count=devices.multiprocessors,
            # Libraries derive the bandwidth from the bus width in bits and the double-data-rate clock in kHz.
            memory_bus_width=_MEMORY_BUS_BITS,
            memory_clock_rate=round(devices.memory_bandwidth / (2e3 * _MEMORY_BUS_BITS / 8)),
            uuid=f"simulated-{index}",
            pci_bus_id=index,
            **_DEFAULT_DEVICE_PROPERTIES,
        )

    # --- the current device and its stream --------------------------------------------------------------------------

    def _wrap_lazy_init(self, lazy_init: Callable[[], None]) -> Callable[[], None]:
        """Wrap CUDA's lazy initialization to activate the fake device when a tensor is created on it.

        Calls from `torch.cuda` itself do not count, because they only serve queries, such as the compiler's.
        """

        def activate_and_init() -> None:
            if not sys._getframe(1).f_globals["__name__"].startswith("torch.cuda"):
                self.activate()
            lazy_init()

        return activate_and_init

    def activate(self) -> None:
        """Activate the fake GPUs on first use. Later calls do nothing."""
        if not self.used:
            self.used = self.available = True
            self._on_first_use()

    def select_device(self, index: int) -> None:
        """Make GPU `index` the current device, without counting that as a use of it."""
        if not 0 <= index < self.device_count():
            raise torch.AcceleratorError(
                "CUDA error: invalid device ordinal\n"
                f"The script selects device {index}; there are {self.device_count()}, "
                "numbered from 0 on each machine: use LOCAL_RANK, not RANK"
            )
        self.index = index
        self.streams.current = (index, self._current_streams.by_device[index])

    def _set_device(self, index: int) -> None:
        """Select the current fake GPU and initialize CUDA, as `torch.cuda.set_device` does."""
        self.activate()
        torch.cuda.init()
        self.select_device(index)

    def _exchange_device(self, index: int) -> int:
        previous = self.index
        if index >= 0:
            self.available = True
            self.select_device(index)
        return previous

    def _maybe_exchange_device(self, index: int) -> int:
        """Select device `index` and return the previous device index.

        This duplicates `_exchange_device` because PyTorch needs two distinct function objects.
        """
        return self._exchange_device(index)

    def _current_stream(self, index: int) -> tuple[int, int, int]:
        return self._current_streams.by_device[index], index, events.CUDA_DEVICE_TYPE

    def _set_stream(self, stream_id: int, device_index: int, device_type: int) -> None:
        self._current_streams.by_device[device_index] = stream_id
        self.select_device(device_index)

    def _synchronize(self, index: int | None = None) -> None:
        check_not_capturing("torch.cuda.synchronize()")
        for callback in self.on_synchronize:
            callback()
        self.streams.synchronize(self.index if index is None else index)

    def report_implicit_sync(self) -> None:
        """Warn or raise about an operator that waits for the GPU, if `torch.cuda.set_sync_debug_mode` asks for it."""
        if self.sync_debug_mode == 1:
            warnings.warn("called a synchronizing CUDA operation", stacklevel=1)
        elif self.sync_debug_mode:
            raise RuntimeError("called a synchronizing CUDA operation")

    def _empty_cache(self) -> None:
        """Release cached memory. `cudaFree` waits for the device, which drains the queue of launched kernels."""
        stats = self.memory.device_stats(self.index)
        if stats.reserved > stats.current and graph_state.capture is None:
            self.streams.synchronize(self.index)
        stats.empty_cache()

    # --- bindings ---

    def _fake_torch_c_bindings(self) -> dict[str, Any]:
        """Return the fake `torch._C` bindings by name."""
        device_stats = self.memory.device_stats
        return {
            "_has_cuda": True,
            "_cuda_init": self._init,
            "_cuda_getDeviceCount": self.device_count,
            "_cuda_getDevice": lambda: self.index,
            "_cuda_setDevice": self._set_device,
            "_cuda_exchangeDevice": self._exchange_device,
            "_cuda_maybeExchangeDevice": self._exchange_device,
            "_cuda_canDeviceAccessPeer": lambda device, peer: device != peer,
            "_cuda_getArchFlags": lambda: "sm_{}{}".format(*self.devices.capability),
            "_cuda_getCurrentStream": self._current_stream,
            "_cuda_getCurrentRawStream": lambda index: self._current_streams.by_device[index],
            "_cuda_getDefaultStream": lambda index: (0, index, events.CUDA_DEVICE_TYPE),
            "_cuda_setStream": self._set_stream,
            "_cuda_isCurrentStreamCapturing": lambda: graph_state.capture is not None,
            "_cuda_synchronize": self._synchronize,
            "_cuda_sleep": lambda cycles: self.streams.launch(0.0, cycles / 1.4e9),
            "_cuda_ipc_collect": lambda: None,
            "_cuda_emptyCache": self._empty_cache,
            "_cuda_getAllocatorBackend": lambda: "native",
            "_cuda_memoryStats": lambda index: device_stats(index).stats(),
            "_cuda_CUDAAllocator_AllocatorState": object,  # `torch.compiler.reset` imports this and the next
            "_set_cached_tensors_enabled": lambda enabled: None,
            "_cuda_clearCublasWorkspaces": lambda: None,
            "_host_emptyCache": lambda: None,
            "_cuda_hostMemoryStats": dict,
            "_cuda_resetPeakMemoryStats": lambda index: device_stats(index).reset_peak(),
            "_cuda_resetAccumulatedMemoryStats": lambda index: device_stats(index).reset_accumulated(),
            "_cuda_resetPeakHostMemoryStats": lambda: None,
            "_cuda_resetAccumulatedHostMemoryStats": lambda: None,
            "_cuda_setMemoryFraction": lambda fraction, index: setattr(device_stats(index), "fraction", fraction),
            "_cuda_getMemoryFraction": lambda index: device_stats(index).fraction,
            "_cuda_get_sync_debug_mode": lambda: self.sync_debug_mode,
            "_cuda_set_sync_debug_mode": lambda mode: setattr(self, "sync_debug_mode", mode),
            "_cuda_record_memory_history": lambda *args, **kwargs: None,
            "_cuda_memorySnapshot": lambda *args: {"segments": [], "device_traces": []},
            "_nccl_version": lambda: NCCL_VERSION[0] << 32 | NCCL_VERSION[1] << 16 | NCCL_VERSION[2],
            "_nccl_version_suffix": lambda: b"",
            "_get_accelerator": lambda *checked: torch.device("cuda" if self.available else "cpu"),
            "_accelerator_getAccelerator": lambda: torch.device("cuda") if self.available else None,
            "_accelerator_getDeviceIndex": lambda: self.index,
            "_accelerator_setDeviceIndex": self._set_device,
            "_accelerator_exchangeDevice": self._exchange_device,
            "_accelerator_maybeExchangeDevice": self._exchange_device,
            "_accelerator_getStream": lambda index: torch.cuda.current_stream(index),
            "_accelerator_setStream": lambda stream: torch.cuda.set_stream(stream),
            "_accelerator_synchronizeDevice": self._synchronize,
            "_accelerator_isAllocatorInitialized": lambda: True,
            "_accelerator_emptyCache": self._empty_cache,
            "_accelerator_emptyHostCache": lambda: None,
            "_accelerator_getDeviceStats": lambda index: device_stats(index).stats(),
            "_accelerator_resetPeakStats": lambda index: device_stats(index).reset_peak(),
            "_accelerator_resetAccumulatedStats": lambda index: device_stats(index).reset_accumulated(),
            "_accelerator_getMemoryInfo": self._memory_info,
        }

    def _memory_info(self, index: int) -> tuple[int, int]:
        """(free, total) bytes of a device."""
        total = self.devices.memory
        stats = self.memory.device_stats(index)
        return max(0, total - stats.reserved - stats.other_ranks_bytes), total

    def _init(self) -> None:
        self.available = True
        cuda: Any = torch.cuda
        cuda._get_device_properties = self._device_properties

    def _cudart_stub(self) -> Any:
        """Return a stub for the CUDA runtime functions that scripts call directly."""
        names = (
            "cudaProfilerStart",
            "cudaProfilerStop",
            "cudaHostRegister",
            "cudaHostUnregister",
            "cudaStreamSynchronize",
        )
        return SimpleNamespace(
            cudaError=SimpleNamespace(success=0),
            cudaGetErrorString=str,
            cudaMemGetInfo=self._memory_info,
            **dict.fromkeys(names, _return_cuda_success),
        )


def _hash_tensors(tensors: list[torch.Tensor]) -> int:
    """Hash byte tensors. With TORCH_DISTRIBUTED_DEBUG=DETAIL, NCCL's object collectives log this."""
    return zlib.crc32(b"".join(bytes(tensor.tolist()) for tensor in tensors))


def _return_cuda_success(*args: Any) -> int:
    return 0


class _NoOpNvtx:
    """NVTX stub whose functions do nothing."""

    def __getattr__(self, name: str) -> Callable[..., int]:
        return _return_cuda_success
