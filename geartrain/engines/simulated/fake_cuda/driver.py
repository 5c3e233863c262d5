"""What `torch.cuda` and `torch.accelerator` ask of CUDA's driver, answered for the GPUs of a cluster file.

The public functions stay PyTorch's, with their checks and messages; they end in functions of its core that a build for
the CPU does not have. These are given here.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch

from geartrain.common.torch_compat import claim_nccl
from geartrain.engines.simulated.core.streams import Streams
from geartrain.engines.simulated.fake_cuda import events
from geartrain.engines.simulated.fake_cuda.backend import core
from geartrain.engines.simulated.fake_cuda.devices import Devices
from geartrain.engines.simulated.fake_cuda.memory import Memory

CUDA_VERSION = "12.6"
"""What scripts are told, as of NCCL; the version that PyTorch 2.13 is built with by default."""
NCCL_VERSION = (2, 27, 3)


_USUAL = {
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
"""Properties that no cluster file has: those of an A100, by NVIDIA's tables of compute capabilities."""


class Driver:
    """The devices of one rank.

    Args:
        devices, streams, memory: of the rank.
        turned: called when the script turns to its GPUs, before anything is there.

    Attributes:
        index: of the current device.
        used: whether the script has turned to its GPUs.
    """

    def __init__(self, devices: Devices, streams: Streams, memory: Memory, turned: Callable[[], None]) -> None:
        self.devices, self.streams, self.memory = devices, streams, memory
        self.index, self.used, self._turned = 0, False, turned
        self._selected: dict[int, int] = {}

    def install(self, generators: tuple[Any, ...]) -> None:
        """Put the answers where PyTorch looks for them.

        Args:
            generators: of random numbers, one for each device.
        """
        cuda: Any = torch.cuda
        for name, function in self._answers().items():
            setattr(core, name, function)
        cuda._exchange_device, cuda._maybe_exchange_device = self._exchange, self._maybe_exchange
        cuda._lazy_init = self._noticing(cuda._lazy_init)
        cuda._device_count_nvml = lambda: -1  # it would count devices that are there
        cuda.default_generators = generators
        cuda._cudart = self._runtime()
        cuda.nvtx._nvtx = _Silent()
        version: Any = torch.version
        version.cuda = CUDA_VERSION
        claim_nccl()

    def count(self) -> int:
        """How many devices the script may see."""
        cuda: Any = torch.cuda
        visible = cuda._parse_visible_devices() if "CUDA_VISIBLE_DEVICES" in os.environ else None
        return self.devices.count if visible is None else min(len(visible), self.devices.count)

    def _properties(self, index: int) -> Any:
        devices, (major, minor) = self.devices, self.devices.capability
        return SimpleNamespace(
            name=devices.name,
            major=major,
            minor=minor,
            total_memory=devices.memory,
            multi_processor_count=devices.multiprocessors,
            uuid=f"simulated-{index}",
            pci_bus_id=index,
            **_USUAL,
        )

    # --- the current device and its stream --------------------------------------------------------------------------

    def _noticing(self, initialise: Callable[[], None]) -> Callable[[], None]:
        """Initialising CUDA, noticing that a tensor is made there.

        Then PyTorch's core calls it. `torch.cuda` does so to answer questions, of the compiler for one.
        """

        def initialise_and_notice() -> None:
            if not sys._getframe(1).f_globals["__name__"].startswith("torch.cuda"):
                self.turn()
            initialise()

        return initialise_and_notice

    def turn(self) -> None:
        """The script turns to its GPUs; only the first time counts."""
        if not self.used:
            self.used = True
            self._turned()

    def _select(self, index: int) -> None:
        if not 0 <= index < self.count():
            raise torch.AcceleratorError(
                f"CUDA error: invalid device ordinal\nThe script selects device {index}; there are {self.count()}, "
                "numbered from 0 on each machine: use LOCAL_RANK, not RANK"
            )
        self.index = index
        self.streams.current = (index, self._selected.get(index, 0))

    def _set_device(self, index: int) -> None:
        """`torch.cuda.set_device`, which initialises CUDA."""
        self.turn()
        torch.cuda.init()
        self._select(index)

    def _exchange(self, index: int) -> int:
        before = self.index
        if index >= 0:
            self._select(index)
        return before

    def _maybe_exchange(self, index: int) -> int:
        """PyTorch knows the two by their identity."""
        return self._exchange(index)

    def _stream(self, index: int) -> tuple[int, int, int]:
        return self._selected.get(index, 0), index, events.TYPE

    def _set_stream(self, stream_id: int, device_index: int, device_type: int) -> None:
        self._selected[device_index] = stream_id
        self._select(device_index)

    def _synchronize(self, index: int | None = None) -> None:
        self.streams.synchronize(self.index if index is None else index)

    # --- answers ----------------------------------------------------------------------------------------------------

    def _answers(self) -> dict[str, Any]:
        """By the name under which PyTorch's Python code calls the core."""
        figures = self.memory.figures
        return {
            "_has_cuda": True,
            "_cuda_init": self._init,
            "_cuda_getDeviceCount": self.count,
            "_cuda_getDevice": lambda: self.index,
            "_cuda_setDevice": self._set_device,
            "_cuda_exchangeDevice": self._exchange,
            "_cuda_maybeExchangeDevice": self._exchange,
            "_cuda_canDeviceAccessPeer": lambda device, peer: device != peer,
            "_cuda_getArchFlags": lambda: "sm_{}{}".format(*self.devices.capability),
            "_cuda_getCurrentStream": self._stream,
            "_cuda_getCurrentRawStream": lambda index: self._selected.get(index, 0),
            "_cuda_getDefaultStream": lambda index: (0, index, events.TYPE),
            "_cuda_setStream": self._set_stream,
            "_cuda_isCurrentStreamCapturing": lambda: False,
            "_cuda_synchronize": self._synchronize,
            "_cuda_sleep": lambda cycles: self.streams.launch(0.0, cycles / 1.4e9),
            "_cuda_ipc_collect": lambda: None,
            "_cuda_emptyCache": lambda: figures(self.index).empty_cache(),
            "_cuda_getAllocatorBackend": lambda: "native",
            "_cuda_memoryStats": lambda index: figures(index).stats(),
            "_cuda_hostMemoryStats": dict,
            "_cuda_resetPeakMemoryStats": lambda index: figures(index).reset_peak(),
            "_cuda_resetAccumulatedMemoryStats": lambda index: figures(index).reset_accumulated(),
            "_cuda_resetPeakHostMemoryStats": lambda: None,
            "_cuda_resetAccumulatedHostMemoryStats": lambda: None,
            "_cuda_setMemoryFraction": lambda fraction, index: None,
            "_cuda_getMemoryFraction": lambda index: 1.0,
            "_cuda_get_sync_debug_mode": lambda: 0,
            "_cuda_set_sync_debug_mode": lambda mode: None,
            "_cuda_record_memory_history": lambda *args, **kwargs: None,
            "_cuda_memorySnapshot": lambda *args: {"segments": [], "device_traces": []},
            "_nccl_version": lambda: NCCL_VERSION[0] << 32 | NCCL_VERSION[1] << 16 | NCCL_VERSION[2],
            "_nccl_version_suffix": lambda: b"",
            "_get_accelerator": lambda *checked: torch.device("cuda"),
            "_accelerator_getAccelerator": lambda: torch.device("cuda"),
            "_accelerator_getDeviceIndex": lambda: self.index,
            "_accelerator_setDeviceIndex": self._set_device,
            "_accelerator_exchangeDevice": self._exchange,
            "_accelerator_maybeExchangeDevice": self._exchange,
            "_accelerator_getStream": lambda index: torch.cuda.current_stream(index),
            "_accelerator_setStream": lambda stream: torch.cuda.set_stream(stream),
            "_accelerator_synchronizeDevice": self._synchronize,
            "_accelerator_isAllocatorInitialized": lambda: True,
            "_accelerator_emptyCache": lambda: figures(self.index).empty_cache(),
            "_accelerator_emptyHostCache": lambda: None,
            "_accelerator_getDeviceStats": lambda index: figures(index).stats(),
            "_accelerator_resetPeakStats": lambda index: figures(index).reset_peak(),
            "_accelerator_resetAccumulatedStats": lambda index: figures(index).reset_accumulated(),
            "_accelerator_getMemoryInfo": self._memory_info,
        }

    def _memory_info(self, index: int) -> tuple[int, int]:
        """(free, total) bytes of a device."""
        total = self.devices.memory
        return total - self.memory.figures(index).reserved, total

    def _init(self) -> None:
        cuda: Any = torch.cuda
        cuda._get_device_properties = self._properties

    def _runtime(self) -> Any:
        """What scripts call of the CUDA runtime itself."""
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
            **dict.fromkeys(names, _succeed),
        )


def _succeed(*args: Any) -> int:
    return 0


class _Silent:
    """NVTX with nobody listening."""

    def __getattr__(self, name: str) -> Callable[..., int]:
        return _succeed
