"""Properties that the fake GPUs report to a script."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.perf.cluster.device import Device


@dataclass(frozen=True)
class FakeGpuSpec:
    """Describes the identical GPUs of a rank's node.

    Args:
        name: Name as reported by the driver, e.g. "NVIDIA A100-SXM4-80GB".
        count: Number of GPUs in the node.
        local_index: Index of the rank's GPU, used in messages. Scripts select their device themselves.
        memory: Bytes of memory per GPU.
        capability: Compute capability, e.g. (8, 0).
        multiprocessors: Number of multiprocessors per GPU.
    """

    name: str
    count: int = 1
    local_index: int = 0
    memory: int = 80 << 30
    capability: tuple[int, int] = (8, 0)
    multiprocessors: int = 108

    @classmethod
    def from_device(cls, device: Device, count: int, local: int) -> FakeGpuSpec:
        """Describe a node with `count` GPUs of a cluster's `device`; the rank uses GPU `local`."""
        capability = device.compute_capability or ("8.0" if "bf16" in device.flops else "7.0")
        major, _, minor = capability.partition(".")
        return cls(
            name=device.name if device.name == "cpu" else f"NVIDIA {device.name}",
            count=count,
            local_index=local,
            memory=int(device.memory),
            capability=(int(major), int(minor)),
            multiprocessors=device.multiprocessors or cls.multiprocessors,
        )
