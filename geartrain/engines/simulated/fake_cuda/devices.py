"""What a script is told of the GPUs that are stood in for."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.perf.cluster.spec import Device


@dataclass(frozen=True)
class Devices:
    """The GPUs of the machine that a rank is on, all alike.

    Args:
        name: as the driver gives it, e.g. "NVIDIA A100-SXM4-80GB".
        count: how many the machine has.
        local: which of them is the rank's own, for lines about it; scripts choose by themselves.
        memory: bytes of each.
        capability: compute capability, e.g. (8, 0).
        multiprocessors: of each.
    """

    name: str
    count: int = 1
    local: int = 0
    memory: int = 80 << 30
    capability: tuple[int, int] = (8, 0)
    multiprocessors: int = 108

    @classmethod
    def of(cls, device: Device, count: int, local: int) -> Devices:
        """Those of a cluster file: `count` in a machine, of which `local` is the rank's own."""
        capability = device.compute_capability or ("8.0" if "bf16" in device.flops else "7.0")
        major, _, minor = capability.partition(".")
        return cls(
            name=device.name if device.name == "cpu" else f"NVIDIA {device.name}",
            count=count,
            local=local,
            memory=int(device.memory),
            capability=(int(major), int(minor)),
            multiprocessors=device.multiprocessors or cls.multiprocessors,
        )
