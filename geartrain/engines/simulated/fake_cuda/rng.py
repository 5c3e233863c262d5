"""Random number generators of the fake CUDA devices.

A real GPU has its own generator, which gives different numbers than the CPU for the same seed. Here both share the CPU
generator in program order, so a run reproduces the same script on the CPU. Once the script seeds a device or sets its
state separately, that device gets an independent generator. Streams that the script separates (the same data on all
ranks but different dropout) thus stay separate.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Self

import torch
from torch import Tensor

from geartrain.engines.simulated.fake_cuda.backend import torch_c

_OriginalGenerator: Any = torch_c.Generator
_cpu_generator = torch.default_generator


class Generator(torch_c.Generator):  # type: ignore[misc]
    """A CPU generator that reports a CUDA device."""

    def __new__(cls, device: Any = "cpu") -> Self:
        generator: Self = super().__new__(cls, "cpu")
        generator.reported_device = torch.device(device)
        return generator

    reported_device: torch.device

    @property
    def device(self) -> torch.device:
        if self.reported_device.type == "cuda" and self.reported_device.index is None:
            return torch.device("cuda", torch.cuda.current_device())
        return self.reported_device


class DeviceGenerator(Generator):
    """A device's default generator, which shares the CPU generator until it is seeded separately."""

    is_seeded_separately = False

    def manual_seed(self, seed: int) -> Self:
        if self.is_seeded_separately or seed != _cpu_generator.initial_seed():
            self.is_seeded_separately = True
            super().manual_seed(seed)
        return self

    def seed(self) -> int:
        self.is_seeded_separately = True
        return int(super().seed())

    def initial_seed(self) -> int:
        return int(super().initial_seed() if self.is_seeded_separately else _cpu_generator.initial_seed())

    def get_state(self) -> Tensor:
        return super().get_state() if self.is_seeded_separately else _cpu_generator.get_state()

    def set_state(self, new_state: Tensor) -> Self:
        self.is_seeded_separately = not torch.equal(new_state, _cpu_generator.get_state())
        if self.is_seeded_separately:
            super().set_state(new_state)
        return self


class FakeCudaGenerators:
    """The default generators of a rank's devices."""

    def __init__(self, count: int) -> None:
        self.devices = tuple(DeviceGenerator(torch.device("cuda", index)) for index in range(count))

    def install(self) -> None:
        """Let `torch.Generator` accept "cuda", and make fake GPUs share the CPU RNG again after `torch.manual_seed`."""
        namespace: Any = torch
        namespace.Generator = _GeneratorMetaclass(
            "Generator", (), {"__module__": "torch", "__doc__": _OriginalGenerator.__doc__}
        )
        seed = namespace.random._manual_seed_impl

        def seed_all(value: int) -> Any:
            generator = seed(value)
            for device in self.devices:
                device.is_seeded_separately = False
            return generator

        namespace.random._manual_seed_impl = seed_all

    def wrap_random_kernel(self, kernel: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a random operator to use the current fake GPU's own RNG if it was seeded separately from the CPU's."""

        def run(*args: Any, **kwargs: Any) -> Any:
            requested = kwargs.get("generator")
            device = requested if isinstance(requested, DeviceGenerator) else self.devices[torch.cuda.current_device()]
            if requested is device:
                del kwargs["generator"]
            if not device.is_seeded_separately or requested not in (None, device):
                return kernel(*args, **kwargs)
            cpu_state = _cpu_generator.get_state()
            _cpu_generator.set_state(_OriginalGenerator.get_state(device))
            try:
                return kernel(*args, **kwargs)
            finally:
                _OriginalGenerator.set_state(device, _cpu_generator.get_state())
                _cpu_generator.set_state(cpu_state)

        return run


class _GeneratorMetaclass(type):
    __instancecheck__ = _OriginalGenerator.__instancecheck__
    __subclasscheck__ = _OriginalGenerator.__subclasscheck__

    def __call__(cls, device: Any = "cpu") -> Any:
        return Generator(device) if torch.device(device).type == "cuda" else _OriginalGenerator(device)
