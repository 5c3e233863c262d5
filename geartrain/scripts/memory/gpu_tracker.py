"""Attributes a rank's GPU allocations to categories and source lines.

An allocation's purpose often shows only later: a tensor becomes a gradient or optimizer state after it was created. So
allocations and frees are logged, and the peak is found after each optimizer update, once the categories are known.

As in `predict`, "activations" include the temporaries of forward and backward, and "temporaries" are the optimizer's.
"""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.modules.module import register_module_parameter_registration_hook as register_parameter_hook

from geartrain.common.torch_compat import in_backward
from geartrain.common.torch_compat.autograd_dispatch import tensor_storages
from geartrain.common.units import format_memory
from geartrain.common.usercode.stack_frames import SourceLocation, innermost_model_location
from geartrain.perf.capture.training_steps import TrainingStepTracker
from geartrain.perf.cluster.device import Device
from geartrain.perf.memory import allocator_cache_bytes, gpu_memory_overhead
from geartrain.perf.trace.script_memory import PeakGpuMemory, short_source_line

_MAX_LOGGED_EVENTS = 500_000
_NUM_LISTED_ALLOCATIONS = 5


@dataclass(slots=True, eq=False)
class _GpuAllocation:
    nbytes: int
    category: str
    location: SourceLocation
    step: int
    counted_as: str = ""


class GpuMemoryProfile:
    """Finds the composition of a rank's GPU memory at its peak.

    Args:
        steps: Gives the script's optimizers and training steps.
        device: The rank's GPU.

    Attributes:
        nccl_groups: The ranks of each NCCL communicator in use.
    """

    def __init__(self, steps: TrainingStepTracker, device: Device) -> None:
        self._steps = steps
        self._device = device
        self.nccl_groups: set[tuple[int, ...]] = set()
        self._modules: weakref.WeakValueDictionary[int, nn.Module] = weakref.WeakValueDictionary()
        self._live: dict[int, _GpuAllocation] = {}  # by `id` of the storage
        self._made_by_backward: set[_GpuAllocation] = set()
        self._events: list[tuple[_GpuAllocation, bool]] = []
        self._current = Counter[str]()
        self._at_peak = Counter[str]()
        self._category_peaks = Counter[str]()

    def install_hooks(self) -> None:
        """Observe the modules and optimizer updates of this process."""
        for register in (register_parameter_hook, register_module_module_registration_hook):
            register(lambda module, *_: self._modules.__setitem__(id(module), module))
        self._steps.before_update.append(self._categorize_optimizer)
        self._steps.on_step_end.append(lambda *_: self._update_peak_memory())

    def on_storage_size_change(self, storage_id: int, nbytes: int, resized: bool) -> None:
        """Record that a storage now takes `nbytes`, which is 0 if it was freed."""
        previous = self._live.pop(storage_id, None)
        if nbytes:
            # FSDP gathers parameters by growing storages that it had resized to zero.
            category = "parameters" if resized and previous is None else self._category_of_new_tensor()
            location = innermost_model_location(sys._getframe(1))
            allocation = self._live[storage_id] = _GpuAllocation(
                nbytes, category, location, self._steps.completed_steps
            )
            self._events.append((allocation, True))
            if in_backward() and not torch.is_grad_enabled():  # recomputing activations enables gradients
                self._made_by_backward.add(allocation)
        if previous is not None:
            self._events.append((previous, False))
            self._made_by_backward.discard(previous)
        elif len(self._events) > _MAX_LOGGED_EVENTS:
            self._update_peak_memory()

    def on_collective(self, buffers: Iterable[Tensor]) -> None:
        """Categorize a collective's tensors as communication buffers, unless `forward` made them or they are known."""
        if not torch.is_grad_enabled():
            for allocation in self._allocations_of(buffers):
                if allocation.category in ("activations", "temporaries") and allocation.location[2] != "forward":
                    allocation.category = "communication"
                    self._made_by_backward.discard(allocation)

    def describe_allocations(self) -> str:
        """Return the lines of an out-of-memory message: the failing source line, and what fills the GPU."""
        self._categorize_live_tensors()
        sizes = Counter[tuple[str, str]]()
        counts = Counter[tuple[str, str]]()
        for allocation in list(self._live.values()):
            key = allocation.category, short_source_line(*allocation.location[:2])
            sizes[key] += allocation.nbytes
            counts[key] += 1
        filename, line, _ = innermost_model_location(sys._getframe(1))
        lines = [f"  requested at {short_source_line(filename, line)} in step {self._steps.completed_steps + 1}"]
        lines += ["  largest allocations:"] if sizes else []
        for key, nbytes in sizes.most_common(_NUM_LISTED_ALLOCATIONS):
            tensors = "1 tensor" if counts[key] == 1 else f"{counts[key]} tensors"
            lines.append(f"  {format_memory(nbytes):>11}  {key[0]:<13}  {key[1]} ({tensors})")
        return "\n".join(lines)

    def peak_memory(self) -> PeakGpuMemory:
        """Return the peak so far, with the overheads that `predict` adds to it."""
        self._update_peak_memory()
        kinds = {category: nbytes for category, nbytes in self._at_peak.most_common() if nbytes}
        overhead = gpu_memory_overhead(self._device, self._at_peak["activations"], len(self.nccl_groups))
        cached = allocator_cache_bytes(self._category_peaks, kinds) if overhead else 0
        return PeakGpuMemory(kinds, overhead, cached, self._device.memory)

    def _category_of_new_tensor(self) -> str:
        while self._made_by_backward and not in_backward():  # what outlives a backward pass is its result
            allocation = self._made_by_backward.pop()
            if allocation.category == "activations":
                allocation.category = "gradients"
        if self._steps.in_optimizer_step:
            return "temporaries"
        return "communication" if not self._steps.num_updates and _is_ddp_bucket(sys._getframe()) else "activations"

    def _allocations_of(self, values: Iterable[Any]) -> list[_GpuAllocation]:
        storages = (storage for value in values if isinstance(value, Tensor) for storage in tensor_storages(value))
        return [allocation for storage in storages if (allocation := self._live.get(id(storage)))]

    def _set_category(self, category: str, values: Iterable[Any]) -> None:
        for allocation in self._allocations_of(values):
            allocation.category = category

    def _categorize_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        if not self._live:
            return
        params = [param for group in optimizer.param_groups for param in group["params"]]
        states = [state for state in optimizer.state.values() if isinstance(state, dict)]
        self._set_category("gradients", (param.grad for param in params))
        self._set_category("optimizer", (value for state in states for value in state.values()))
        self._set_category("parameters", params)

    def _categorize_live_tensors(self) -> None:
        for allocation in list(self._live.values()):
            if (
                allocation.category in ("activations", "temporaries")
                and allocation.step < self._steps.completed_steps - 1
            ):
                allocation.category = "other"
        for optimizer in self._steps.optimizers:
            self._categorize_optimizer(optimizer)
        visited = set[nn.Module]()
        for root in list(self._modules.values()) if self._live else ():
            for _, module in nn.Module.named_modules(root, visited):
                self._set_category("parameters", vars(module).get("_parameters", {}).values())
                self._set_category("buffers", vars(module).get("_buffers", {}).values())

    def _update_peak_memory(self) -> None:
        events = self._events
        self._events = []
        self._categorize_live_tensors()
        current = self._current
        peaks = self._category_peaks
        for allocation in list(self._live.values()):
            if allocation.counted_as not in ("", allocation.category):
                current[allocation.counted_as] -= allocation.nbytes
                current[allocation.category] += allocation.nbytes
                allocation.counted_as = allocation.category
        if self._steps.completed_steps == 2 and any(allocation.step == 1 and is_new for allocation, is_new in events):
            peaks.clear()  # initialization is over, and later steps reuse the blocks that it freed
        total = current.total()
        peak = self._at_peak.total()
        for allocation, is_new in events:
            category = allocation.counted_as = allocation.counted_as or allocation.category
            change = allocation.nbytes if is_new else -allocation.nbytes
            current[category] += change
            total += change
            peaks[category] = max(peaks[category], current[category])
            if total >= peak:
                peak = total
                self._at_peak = current.copy()
        peaks |= current


def _is_ddp_bucket(frame: FrameType | None) -> bool:
    """Return whether DDP's reducer is allocating. Its buckets may fill the GPU before their first collective."""
    while frame is not None and frame.f_code.co_name != "_ddp_init_helper":
        frame = frame.f_back
    return frame is not None
