"""Estimates the time and memory that `torch.compile` saves on a simulated GPU, where its regions run eagerly.

As in `predict`, memory-bound operators between matmuls become one kernel that saves only its inputs for backward. In a
compiled region and its backward, their outputs are *fused*: they take no time or memory, but keep their inputs alive.
A fused tensor is written to memory only when it leaves the region, when another kind of operator or a collective
reads it, or when it is cheaper to store than to recompute.
"""

from __future__ import annotations

import functools
import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from geartrain.common.torch_compat.autograd_dispatch import (
    current_autograd_sequence_nr,
    next_autograd_sequence_nr,
    tensor_storages,
    tree_leaves,
)
from geartrain.perf.capture import compute_accounting
from geartrain.perf.capture.op_cost import is_zero_cost, iter_tensors, stored_bytes
from geartrain.perf.compute.models import OpCost
from geartrain.scripts.fake_cuda.memory import FakeCudaMemory
from geartrain.scripts.fused_kernel_cost import FUSED_OP_NAME, is_fusible

_MAX_RECOMPUTE_RATIO = 4
"""A tensor is stored if recomputing it would read more than this many times its size, as a residual stream would."""
_MAX_REGION_BOUNDS = 1 << 17

_StoredInputs = dict[tuple[Any, int], int]
"""Bytes to read from memory, by (storage, offset)."""


class _FusedTensor(NamedTuple):
    inputs: _StoredInputs
    device_index: int


class KernelFusionEstimator:
    """Fuses the operators of one rank's compiled regions. `charge` queues a kernel on the current stream."""

    def __init__(self, memory: FakeCudaMemory, charge: Callable[[OpCost], None]) -> None:
        self._memory = memory
        self._charge = charge
        self._in_region = False
        self._region_bounds: list[int] = []  # autograd node numbers at which regions begin and end, alternately
        self._fused_gradients: weakref.WeakKeyDictionary[Any, None] = weakref.WeakKeyDictionary()
        self._loaded_offsets: weakref.WeakKeyDictionary[Any, set[int]] = weakref.WeakKeyDictionary()

    def run_compiled_function(self, function: Callable[[], Any]) -> Any:
        """Call a function compiled with `torch.compile`, timing its operators as fused kernels."""
        if self._in_region or not torch.cuda.is_initialized():
            return function()
        del self._region_bounds[:-_MAX_REGION_BOUNDS]
        self._region_bounds.append(next_autograd_sequence_nr())
        self._in_region = True
        try:
            result = function()
            self.materialize_tensors(iter_tensors(tree_leaves(result)))
            return result
        finally:
            self._in_region = False
            self._region_bounds.append(next_autograd_sequence_nr())

    def wrap_kernel(self, op: Any, kernel: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap the fake CUDA kernel of `op`, which counts its own time and memory unless it is fused."""
        if is_zero_cost(op):
            return kernel
        fusible = is_fusible(op)

        def run(*args: Any, **kwargs: Any) -> Any:
            if not self._region_bounds or compute_accounting.is_op_timing_paused():
                return kernel(*args, **kwargs)
            inputs = list(iter_tensors((args, tuple(kwargs.values()))))
            if not self._in_compiled_region():
                for storage in list(self._fused_gradients):
                    self._materialize_storage(storage)
            elif fusible and all(map(_can_fuse_input, inputs)) and str(kwargs.get("device")) != "cpu":
                with compute_accounting.uncharged(), self._memory.untracked():
                    result = kernel(*args, **kwargs)
                self._mark_outputs_fused(op, inputs, result)
                return result
            self.materialize_tensors(inputs)
            return kernel(*args, **kwargs)

        return run

    def materialize_tensors(self, tensors: Iterable[Tensor]) -> None:
        """Count the memory and write time of any fused intermediates in `tensors`, ending the current fused kernel."""
        if self._region_bounds:
            for tensor in tensors:
                for storage in tensor_storages(tensor):
                    self._materialize_storage(storage)
            self._loaded_offsets.clear()

    def _in_compiled_region(self) -> bool:
        return self._in_region or bisect_right(self._region_bounds, current_autograd_sequence_nr()) % 2 == 1

    def _mark_outputs_fused(self, op: Any, inputs: list[Tensor], result: Any) -> None:
        if op.overloadpacket.__name__.endswith("_like") or op.overloadpacket.__name__.startswith("new_"):
            inputs = []
        stored: _StoredInputs = {}
        for tensor in inputs:
            (storage,) = tensor_storages(tensor)
            fused = getattr(storage, "fused", None)
            stored |= fused.inputs if fused else {(storage, int(tensor.storage_offset())): stored_bytes([tensor])}
        largest_input = max((tensor.numel() for tensor in inputs), default=0)
        for output in iter_tensors(result):
            (storage,) = tensor_storages(output)
            if any(output is tensor for tensor in inputs) and not hasattr(storage, "fused"):
                self._add_fused_kernel_time(stored, output.nbytes)
                continue
            storage.fused = _FusedTensor(stored, output.get_device())
            if output.numel() < largest_input or sum(stored.values()) > _MAX_RECOMPUTE_RATIO * output.nbytes:
                self._materialize_storage(storage)
            elif not self._in_region and not torch.is_grad_enabled():
                self._fused_gradients[storage] = None

    def _materialize_storage(self, storage: Any) -> None:
        fused = vars(storage).pop("fused", None)
        if fused is not None:
            self._fused_gradients.pop(storage, None)
            self._memory.track_storage(storage, fused.device_index, storage.nbytes())
            self._add_fused_kernel_time(fused.inputs, storage.nbytes())
            self._loaded_offsets[storage] = {0}

    def _add_fused_kernel_time(self, inputs: _StoredInputs, written_bytes: int) -> None:
        """Add the GPU time of a fused kernel's write, and of reading the inputs that it has not loaded yet."""
        nbytes = written_bytes
        for (storage, offset), size in inputs.items():
            loaded = self._loaded_offsets.setdefault(storage, set())
            nbytes += size * (offset not in loaded)
            loaded.add(offset)
        self._charge(_memory_bound_op_cost(nbytes))


def _can_fuse_input(tensor: Tensor) -> bool:
    """Return whether Inductor generates code for this input. It does not for complex numbers or host memory."""
    return tensor.layout is torch.strided and not tensor.is_complex() and (tensor.get_device() >= 0 or not tensor.dim())


@functools.lru_cache(maxsize=4096)
def _memory_bound_op_cost(nbytes: int) -> OpCost:
    return OpCost(name=FUSED_OP_NAME, flop=0.0, nbytes=float(nbytes), key=(FUSED_OP_NAME, ((nbytes,),), ("uint8",)))
