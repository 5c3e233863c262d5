"""Random numbers on CUDA devices.

On a device, they come from a generator of its own, with other numbers than the CPU's for the same seed. Here both draw
from the CPU's generator, in the order of the program, so that a run gives the numbers of the same script on the CPU;
until the script seeds or sets a device by itself. From then on that device has a generator of its own, so that what the
script keeps apart (the same data on all ranks, other dropout on each) stays apart.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Self

import torch
from torch import Tensor

from geartrain.engines.simulated.fake_cuda.backend import core

_True: Any = core.Generator
_common = torch.default_generator


class Generator(core.Generator):  # type: ignore[misc]
    """A generator that a script asks a device for: the CPU's kind, since that is where numbers are drawn."""

    def __new__(cls, device: Any = "cpu") -> Self:
        made: Self = super().__new__(cls, "cpu")
        made.shown = torch.device(device)
        return made

    shown: torch.device

    @property
    def device(self) -> torch.device:
        if self.shown.type == "cuda" and self.shown.index is None:
            return torch.device("cuda", torch.cuda.current_device())
        return self.shown


class DeviceGenerator(Generator):
    """The default generator of a device: the CPU's, as long as the two are not told apart."""

    own = False

    def manual_seed(self, seed: int) -> Self:
        if self.own or seed != _common.initial_seed():
            self.own = True
            super().manual_seed(seed)
        return self

    def seed(self) -> int:
        self.own = True
        return int(super().seed())

    def initial_seed(self) -> int:
        return int(super().initial_seed() if self.own else _common.initial_seed())

    def get_state(self) -> Tensor:
        return super().get_state() if self.own else _common.get_state()

    def set_state(self, new_state: Tensor) -> Self:
        self.own = not torch.equal(new_state, _common.get_state())
        if self.own:
            super().set_state(new_state)
        return self


class Randoms:
    """The default generators of a rank's devices."""

    def __init__(self, count: int) -> None:
        self.devices = tuple(DeviceGenerator(torch.device("cuda", index)) for index in range(count))

    def install(self) -> None:
        """Replace the class, and `torch.manual_seed`: it seeds all alike, which brings them together again."""
        namespace: Any = torch
        namespace.Generator = _GeneratorMeta("Generator", (), {"__module__": "torch", "__doc__": _True.__doc__})
        seed = namespace.random._manual_seed_impl

        def seed_all(value: int) -> Any:
            made = seed(value)
            for device in self.devices:
                device.own = False
            return made

        namespace.random._manual_seed_impl = seed_all

    def drawing(self, kernel: Callable[..., Any]) -> Callable[..., Any]:
        """An operation that draws numbers: from the current device's generator, if it has one of its own."""

        def run(*args: Any, **kwargs: Any) -> Any:
            given = kwargs.get("generator")
            device = given if isinstance(given, DeviceGenerator) else self.devices[torch.cuda.current_device()]
            if given is device:
                del kwargs["generator"]
            if not device.own or given not in (None, device):
                return kernel(*args, **kwargs)
            before = _common.get_state()
            _common.set_state(_True.get_state(device))
            try:
                return kernel(*args, **kwargs)
            finally:
                _True.set_state(device, _common.get_state())
                _common.set_state(before)

        return run


class _GeneratorMeta(type):
    __instancecheck__ = _True.__instancecheck__
    __subclasscheck__ = _True.__subclasscheck__

    def __call__(cls, device: Any = "cpu") -> Any:
        return Generator(device) if torch.device(device).type == "cuda" else _True(device)
