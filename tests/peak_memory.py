"""Measures the real peak memory of CPU tensors, as a reference for predictions."""

from collections.abc import Callable, Iterable

from geartrain.common.torch_compat import record_cpu_allocations


def measure_peak_bytes(run: Callable[[], object]) -> int:
    """Return the peak bytes of CPU tensors allocated during `run`.

    Only new allocations on the calling thread count, including kernel workspace from the tensor allocator.
    """
    return peak_live_bytes(record_cpu_allocations(run))


def peak_live_bytes(events: Iterable[tuple[int, int]]) -> int:
    """Return the most bytes that were allocated at once, given the result of `record_cpu_allocations`.

    The profiler misses a free on another thread, and gloo's threads often hold the last reference to a buffer. Such a
    block counts until its memory is allocated again, so the result is an upper bound.
    """
    live: dict[int, int] = {}
    peak = 0
    for address, nbytes in events:
        if nbytes < 0:
            live.pop(address, None)
            continue
        reused = [start for start, size in live.items() if start < address + nbytes and address < start + size]
        for start in reused:
            del live[start]
        live[address] = nbytes
        peak = max(peak, sum(live.values()))
    return peak
