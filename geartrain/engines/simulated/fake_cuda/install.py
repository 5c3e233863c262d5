"""`install`: the stand-in is put in its place, in one process and for good.

In two parts, so that a script that never turns to a GPU finds PyTorch as it is: first what says that there are GPUs;
then, when PyTorch initialises CUDA for the first time, what makes tensors there.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.utils._device import _device_constructors

from geartrain.engines.simulated.core.streams import Streams
from geartrain.engines.simulated.fake_cuda import backend, changes, events, own_kernels, pinned, recurrent, storages
from geartrain.engines.simulated.fake_cuda.autocast import Autocast
from geartrain.engines.simulated.fake_cuda.devices import Devices
from geartrain.engines.simulated.fake_cuda.driver import Driver
from geartrain.engines.simulated.fake_cuda.imports import when_imported
from geartrain.engines.simulated.fake_cuda.kernels import Kernels, Seen
from geartrain.engines.simulated.fake_cuda.labels import Labels
from geartrain.engines.simulated.fake_cuda.memory import Memory
from geartrain.engines.simulated.fake_cuda.places import DeviceClass, Places
from geartrain.engines.simulated.fake_cuda.randoms import Randoms
from geartrain.engines.simulated.fake_cuda.sparse import SparseKernels

_hosts: list[Callable[[Tensor], Tensor]] = []


class Report:
    """What was stood in for, for the end of a run."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    @property
    def used(self) -> bool:
        """Whether the script has turned to a GPU."""
        return self._driver.used

    def __str__(self) -> str:
        name = self._driver.devices.name
        if name == "cpu":
            name = "a core of it (a cluster with GPUs gives their times: --cluster dgx-a100)"
        return f"No GPU here: computing on the CPU, with the timing of {name} and the rules of CUDA and NCCL."


def as_host(tensor: Tensor) -> Tensor:
    """The same memory as a tensor of the CPU, without history; one that is there already as it is."""
    return _hosts[0](tensor) if _hosts and tensor.get_device() >= 0 else tensor


def install(
    devices: Devices, timeline: Streams, seen: Seen | None = None, turned: Callable[[], None] = lambda: None
) -> Report:
    """Let this process have GPUs.

    Args:
        devices: those of the rank's machine.
        timeline: the rank's virtual time, on which streams and events are.
        seen: told of each operation on a GPU, when it is done; prices it on the current stream.
        turned: called when the script turns to its GPUs, before anything is there.

    ConfigurationError when this build of PyTorch does not allow it.
    """
    backend.claim()
    labels, memory, randoms = Labels(), Memory(devices.memory), Randoms(devices.count)
    sparse = SparseKernels(labels, lambda: driver.index)
    _device_constructors()  # remembers the factories as they are, before they are wrapped

    def leave_for_compiler() -> None:
        pinning.leave()
        changes.tell_torchscript(pinned.FACTORIES)

    device_class = DeviceClass(leave_for_compiler)

    def make_tensors() -> None:
        turned()
        _hosts[:] = [sparse.host]
        device_class.replace()
        Places(labels, lambda: driver.index).install()
        storages.install(memory.resized)
        pinning.install()
        changes.tell_torchscript(["device", "as_tensor", *pinned.FACTORIES])
        own: dict[str, Any] = {**own_kernels.KERNELS, **recurrent.KERNELS}
        Kernels(labels, own, memory.created, lambda: driver.index, seen, randoms.drawing).register()
        sparse.register()
        changes.refuse_strided_nesting()
        Autocast().register()
        changes.backward_in_one_thread()
        when_imported(
            {
                "torch._dynamo": changes.leave_uncompiled,
                "torch.distributed": changes.fit_ddp,
                "torch.distributed.tensor._random": changes.random_as_on_the_cpu,
            }
        )

    driver = Driver(devices, timeline, memory, make_tensors)
    pinning = pinned.Pinning(driver.turn)
    driver.install(randoms.devices)
    events.install(timeline)
    randoms.install()
    storages.let_scripts_load()
    pinning.turn_first()
    device_class.replace()
    changes.tell_torchscript(["device", *pinned.FACTORIES])
    changes.refuse_graphs()
    changes.refuse_replicas()
    changes.refuse_strided_nesting_there()
    changes.synchronize_with_the_cpu()
    changes.let_scripts_profile()
    changes.fit_cudnn()
    return Report(driver)
