"""Lets simulated ranks compute on this machine's GPU, which they all share.

The GPU only computes the values. Virtual time still comes from the cluster's devices.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from geartrain.common.errors import ConfigurationError
from geartrain.common.op_cost import OpCost
from geartrain.common.options import Option
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat.autograd_dispatch import TO_COPY_OP
from geartrain.simulator.capture.op_cost import ZERO_COST, OpCostCache, has_cost_formula
from geartrain.simulator.simulated.compute_pool import ComputePool

_COPY_OP = torch.ops.aten.copy_.default


def check_device(name: str) -> None:
    """Raise `ConfigurationError` unless simulated ranks can compute on the device type `name`."""
    if name not in ("cpu", "cuda", "mps"):
        raise ConfigurationError(
            "{}: give cpu, cuda or mps; the cluster says what is simulated", Option("device", name)
        )
    if not getattr(torch, name).is_available():
        raise ConfigurationError(
            "{}, but PyTorch finds no such GPU; check its build and the driver, or give {}",
            Option("device", name),
            Option("device", "cpu"),
        )


def open_device(name: str) -> torch.device:
    """Initialize the current GPU of type `name`, and return it.

    This must precede the ranks: a `DeviceMesh` would otherwise select another GPU for each of them.
    """
    return torch.zeros((), device=name).device


class AcceleratorRngState:
    """Per-thread state of a GPU's default generator."""

    def __init__(self, device: torch.device, seed: int) -> None:
        self._device = device
        self._module = getattr(torch, device.type)
        self._seed = seed

    def save(self) -> Any:
        return self._module.get_rng_state(self._device)

    def restore(self, state: Any) -> None:
        self._module.set_rng_state(state, self._device)

    def initial_state(self, rank: int, task_name: str) -> Any:
        seed = derive_seed(self._seed, rank, f"device {task_name}")
        return torch.Generator(self._device).manual_seed(seed).get_state()


class AcceleratorPool(ComputePool):
    """Launches all kernels from one core, and waits for them before data moves between ranks."""

    def __init__(self, device: torch.device) -> None:
        super().__init__(cores=1)
        self._module = getattr(torch, device.type)

    @contextmanager
    def accessing_tensors_of(self, ranks: Iterable[int]) -> Iterator[None]:
        # Whichever thread is running moves the data, on its own stream. A rank may have used others, as FSDP does.
        self._module.synchronize()
        yield
        self._module.synchronize()


class AcceleratorOpCosts(OpCostCache):
    """Estimates the costs of operators that ran on a GPU. Copies to and from it are free, as in a run on the CPU."""

    ignores_transfers = True

    def __init__(self) -> None:
        super().__init__()
        self._operators: dict[int, Any] = {}

    def __call__(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None, out: Any) -> OpCost:
        if func is TO_COPY_OP and args[0].is_cpu != out.is_cpu:
            return ZERO_COST
        if func is _COPY_OP and isinstance(args[1], Tensor) and (args[1].is_cpu != out.is_cpu or _is_staging(out)):
            return ZERO_COST
        self._operators[id(func)] = func
        return super().__call__(func, args, kwargs, out)

    def notes(self) -> list[str]:
        """Return a warning if the GPU ran operators, such as cuDNN's recurrent layers, whose FLOPs are unknown."""
        unknown = sorted({str(func.overloadpacket) for func in self._operators.values() if _lacks_formula(func)})
        if not unknown:
            return []
        return [f"simulated times may be too short: only memory traffic is counted for {', '.join(unknown)}"]


def _is_staging(tensor: Tensor) -> bool:
    return tensor.is_cpu and tensor.is_pinned()


def _lacks_formula(func: Any) -> bool:
    is_vendor_kernel = any(library in func.name() for library in ("cudnn", "miopen", "mps"))
    return is_vendor_kernel and not has_cost_formula(func)
