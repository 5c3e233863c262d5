"""The analytical model of peak memory that all strategies share.

    always      parameters + module buffers + optimizer state + the strategy's own state
    forward     peak activations + preallocated gradient buffers, if any
    backward    remaining activations + temporaries + those buffers + finished gradients not yet moved into them
    afterwards  gradients + temporaries of communication or the optimizer step

The peak is the maximum over the last three phases.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from geartrain.simulator.cluster.device import Device
from geartrain.simulator.workload.spec import PeakMemory, StepMemory, Workload

GradientStorage = Literal["fresh", "kept", "moved"]
"""The way a strategy stores gradients.

"fresh": allocated in each step and freed before the next. "kept": moved into persistent buffers as each becomes ready.
"moved": moved into persistent buffers after backward.
"""

_TYPICAL_MARGIN_FRACTION = 0.08  # of a GPU, between the ends of the range of a run that fills it
_CUDA_CONTEXT_BYTES = 512 * 2**20  # loaded kernels and library workspaces
_DRIVER_RESERVED_FRACTION = 0.01  # PyTorch sees 79.1 GiB of an 80 GiB H100
_NCCL_COMMUNICATOR_BYTES = 384 * 2**20
FRAGMENTATION_FRACTION = 0.08
"""Memory in partly used segments, which the caching allocator cannot release, per byte of activations.

It is fitted to published runs that did or did not run out of memory. Long-lived tensors cause no fragmentation.
"""


def gpu_memory_overhead(device: Device, activations: int, num_process_groups: int) -> dict[str, int]:
    """Return the bytes per category that a GPU needs besides tensors, given the bytes of its `activations`.

    A device with neither a compute capability nor an efficiency profile is not taken for a GPU, and has no overhead.
    """
    if not (device.compute_capability or device.efficiency_profile):
        return {}
    overhead = {
        "allocator": round(activations * FRAGMENTATION_FRACTION),
        "CUDA context": _CUDA_CONTEXT_BYTES + round(device.memory * _DRIVER_RESERVED_FRACTION),
        "NCCL buffers": num_process_groups * _NCCL_COMMUNICATOR_BYTES,
    }
    return _nonzero_categories(**overhead)


def allocator_cache_bytes(category_peaks: Mapping[str, int], at_peak: Mapping[str, int]) -> int:
    """Return the freed memory that PyTorch's caching allocator holds at the peak of a step.

    Activations, gradients and communication buffers differ in size or stream, so they seldom reuse each other's
    blocks. The optimizer's temporaries do.

    Args:
        category_peaks: The most bytes that each category takes at any time.
        at_peak: Bytes per category when their sum is highest.
    """
    reserved = sum(nbytes for category, nbytes in category_peaks.items() if category != "temporaries")
    return max(0, reserved - total_bytes(at_peak))


def usable_memory(device: Device, num_process_groups: int = 1) -> int:
    """Return a safe limit on the tensor bytes of a device, leaving room for overhead and prediction error."""
    overhead = total_bytes(gpu_memory_overhead(device, device.memory, num_process_groups))
    return device.memory - overhead - round(_TYPICAL_MARGIN_FRACTION * device.memory)


def worker_memory(
    workload: Workload,
    samples: float,
    *,
    optimizer: float = 1.0,
    gradients: GradientStorage = "kept",
    backward_temporaries: int = 0,
    post_backward_temporaries: int = 0,
    **extra: int,
) -> dict[str, int]:
    """Return a worker's memory at the peak of a step, in bytes per category.

    "activations" covers everything that forward and backward hold at the peak: the batch, operator temporaries and, for
    "fresh" or "moved" storage, finished gradients. "temporaries" belong to communication or the optimizer step. Without
    a memory trace, activations are estimated as the sum of saved tensors.

    Args:
        samples: Local batch size.
        optimizer: Fraction of the optimizer state on this worker.
        gradients: Gradient storage mode.
        backward_temporaries: Bytes of temporaries that may be live at any time during backward.
        post_backward_temporaries: Bytes of temporaries between backward and the optimizer step.
        extra: The strategy's own state in bytes per category. Zeros are omitted.
    """
    size = workload.gradient_bytes
    state = workload.gradient_bytes * workload.optimizer_state * optimizer
    resident = {"parameters": size + workload.frozen_bytes, "gradients": size, "optimizer": round(state)}
    step_memory = workload.memory
    if step_memory is None:
        activations = round(samples * sum(layer.activation for layer in workload.layers))
        return {
            **resident,
            "activations": activations,
            **_nonzero_categories(temporaries=max(backward_temporaries, post_backward_temporaries), **extra),
        }
    update_bytes = round(step_memory.update * optimizer)
    peak = _peak_memory_breakdown(
        _memory_by_step_phase(
            step_memory,
            samples,
            size,
            gradients,
            backward_temporaries,
            max(backward_temporaries, post_backward_temporaries, update_bytes),
        )
    )
    return {**resident, **peak, **_nonzero_categories(buffers=step_memory.buffers - workload.frozen_bytes, **extra)}


def server_memory(workload: Workload, shard: int, *, gradients: int, state: int, **extra: int) -> dict[str, int]:
    """Return the peak memory of a parameter server, in bytes per category.

    A server builds the full model and a flat copy before taking its shard. For a small shard, that is the peak.

    Args:
        shard: Bytes of its parameter shard.
        gradients: Bytes of gradients that it stores.
        state: Bytes of optimizer state.
        extra: Other state in bytes per category.
    """
    size = workload.gradient_bytes
    step_memory = workload.memory
    update_bytes = round(step_memory.update * shard / size) if step_memory is not None and state else 0
    serving = {
        "parameters": shard,
        "gradients": gradients,
        "optimizer": state,
        **_nonzero_categories(temporaries=update_bytes, **extra),
    }
    return _peak_memory_breakdown([serving, {"parameters": 2 * size}])


def _memory_by_step_phase(
    step_memory: StepMemory, samples: float, size: int, gradients: GradientStorage, backward_temporaries: int, end: int
) -> list[dict[str, int]]:
    """Return the memory breakdowns of forward, backward and the end of a step."""
    resident_gradients = 0 if gradients == "fresh" else size
    backward = step_memory.backward_kept if gradients == "kept" else step_memory.backward_fresh
    return [
        {"gradients": resident_gradients, "activations": round(peak_bytes_at_batch_size(step_memory.forward, samples))},
        {
            "gradients": resident_gradients,
            "activations": round(peak_bytes_at_batch_size(backward, samples)),
            **_nonzero_categories(temporaries=backward_temporaries),
        },
        {"gradients": size, "activations": 0, **_nonzero_categories(temporaries=end)},
    ]


def _peak_memory_breakdown(breakdowns: list[dict[str, int]]) -> dict[str, int]:
    return max(breakdowns, key=total_bytes)


def _nonzero_categories(**kinds: int) -> dict[str, int]:
    """Return the memory categories with a nonzero size."""
    return {kind: nbytes for kind, nbytes in kinds.items() if nbytes}


def total_bytes(kinds: Mapping[str, int]) -> int:
    """Return the total bytes over all memory categories."""
    return sum(kinds.values())


def peak_bytes_at_batch_size(peak: PeakMemory, samples: float) -> float:
    """Return the peak memory in bytes at batch size `samples`."""
    return max((fixed + samples * per_sample for fixed, per_sample in peak), default=0.0)
