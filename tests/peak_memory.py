"""Measures the real peak memory of CPU tensors, as a reference for predictions."""

from collections.abc import Callable
from itertools import accumulate

from geartrain.common.torch_compat import record_cpu_allocations


def measure_peak_bytes(run: Callable[[], object]) -> int:
    """Return the peak bytes of CPU tensors allocated during `run`.

    Only new allocations on the calling thread count, including kernel workspace from the tensor allocator.
    """
    return max(accumulate(record_cpu_allocations(run)), default=0)
