"""Installs the fake CUDA device permanently in the current process.

Installation has two phases, so that PyTorch stays unchanged for a script that never uses a GPU. The first phase only
reports that GPUs exist. The second enables CUDA tensors when PyTorch first initializes CUDA.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.utils._device import _device_constructors

from geartrain.user_scripts.cuda_streams import GpuTimeline
from geartrain.user_scripts.fake_cuda import (
    attention,
    backend,
    cuda_only_kernels,
    events,
    patches,
    pinned_memory,
    rnn_kernels,
    storages,
)
from geartrain.user_scripts.fake_cuda.autocast import FakeCudaAutocast
from geartrain.user_scripts.fake_cuda.compiler import force_eager_compile
from geartrain.user_scripts.fake_cuda.device_override import DeviceRelabeler
from geartrain.user_scripts.fake_cuda.device_translation import (
    FACTORIES_FROM_DATA,
    DeviceTranslator,
    TorchDevicePatch,
    install_legacy_tensor_types,
)
from geartrain.user_scripts.fake_cuda.driver import FakeCudaDriver, hide_host_gpus
from geartrain.user_scripts.fake_cuda.fallbacks.flex_attention import patch_flex_attention
from geartrain.user_scripts.fake_cuda.fallbacks.registry import install_library_fallbacks
from geartrain.user_scripts.fake_cuda.gpu_spec import FakeGpuSpec
from geartrain.user_scripts.fake_cuda.graphs.api import install_cuda_graphs
from geartrain.user_scripts.fake_cuda.import_hooks import patch_on_import
from geartrain.user_scripts.fake_cuda.kernels import FakeCudaKernels, KernelWrappers, OpCallback
from geartrain.user_scripts.fake_cuda.memory import FakeCudaMemory
from geartrain.user_scripts.fake_cuda.rng import FakeCudaGenerators
from geartrain.user_scripts.fake_cuda.sparse import SparseKernels

_cpu_view_fns: list[Callable[[Tensor], Tensor]] = []


@dataclass(frozen=True)
class FakeCudaReport:
    """Handle to the installed fake GPUs."""

    driver: FakeCudaDriver
    memory: FakeCudaMemory
    kernel_wrappers: KernelWrappers

    @property
    def gpu_used(self) -> bool:
        """Whether the script has used a GPU."""
        return self.driver.used


def as_cpu_view(tensor: Tensor) -> Tensor:
    """Return a detached CPU view of a fake CUDA tensor. CPU tensors are returned unchanged."""
    return _cpu_view_fns[0](tensor) if _cpu_view_fns and tensor.get_device() >= 0 else tensor


def install(
    devices: FakeGpuSpec,
    timeline: GpuTimeline,
    on_op: OpCallback | None = None,
    on_first_use: Callable[[], None] = lambda: None,
) -> FakeCudaReport:
    """Install fake GPUs in this process.

    Args:
        devices: The GPUs of the rank's node.
        timeline: The rank's virtual timeline, used by streams and events.
        on_op: Called after each GPU operator to charge its time to the current stream.
        on_first_use: Called when the script first uses a GPU, before any tensor is created there.

    Raises:
        ConfigurationError: If this PyTorch build is not supported.
    """
    hide_host_gpus()
    backend.register_backend()
    relabeler = DeviceRelabeler()
    memory = FakeCudaMemory(devices)
    generators = FakeCudaGenerators(devices.count)
    wrappers = KernelWrappers()
    sparse = SparseKernels(relabeler, lambda: driver.index, memory.on_alloc, on_op)
    extra_kernels: dict[str, Any] = {**attention.KERNELS, **cuda_only_kernels.KERNELS, **rnn_kernels.KERNELS}
    kernels = FakeCudaKernels(
        relabeler, extra_kernels, memory, lambda: driver.index, on_op, generators.wrap_random_kernel, wrappers
    )
    _device_constructors()  # remembers the factories as they are, before they are wrapped

    def restore_for_compiler() -> None:
        pinning.restore_tensor_factories()
        patches.register_torchscript_builtins(pinned_memory.TENSOR_FACTORIES)

    device_class = TorchDevicePatch(restore_for_compiler)

    def enable_cuda_tensors() -> None:
        on_first_use()
        _cpu_view_fns[:] = [sparse.cpu_view]
        device_class.install()
        DeviceTranslator(relabeler, lambda: driver.index).install()
        storages.install(memory.on_resize)
        pinning.install()
        patches.register_torchscript_builtins(["device", *FACTORIES_FROM_DATA, *pinned_memory.TENSOR_FACTORIES])
        kernels.register()
        sparse.register()
        patches.reject_strided_nested_ops()
        FakeCudaAutocast().register()
        patches.disable_multithreaded_backward()
        patch_on_import(
            {
                "torch._dynamo": lambda _: force_eager_compile(),
                "torch.distributed": patches.patch_ddp,
                "torch.nn.attention.flex_attention": patch_flex_attention,
            }
        )

    driver = FakeCudaDriver(devices, timeline, memory, enable_cuda_tensors)
    pinning = pinned_memory.PinnedMemoryPatches(driver.activate)
    driver.install(generators.devices)
    events.install(timeline)
    generators.install()
    install_legacy_tensor_types()
    attention.install_backend_queries()
    storages.patch_storage_creation(memory.track_storage)
    pinning.init_cuda_on_first_pin()
    device_class.install()
    patches.register_torchscript_builtins(["device", *pinned_memory.TENSOR_FACTORIES])
    install_cuda_graphs(timeline, relabeler)
    install_library_fallbacks(driver)
    patches.reject_multi_gpu_data_parallel()
    patches.reject_strided_nested_creation()
    patches.allow_cpu_synchronize()
    patches.patch_profiler()
    patches.patch_cudnn()
    patches.translate_devices_in_torchscript()
    return FakeCudaReport(driver, memory, wrappers)
