"""Measures the real peak memory of CPU tensors, as a reference for predictions."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from torch._C._profiler import _EventType
from torch.profiler import ProfilerActivity, profile


@dataclass(frozen=True)
class MemoryEvent:
    """An allocation, or a free if `nbytes` is negative."""

    address: int
    nbytes: int


def measure_peak_bytes(run: Callable[[], object]) -> int:
    """Return the peak bytes of CPU tensors allocated during `run`.

    Only new allocations on the calling thread count, including kernel workspace from the tensor allocator.
    """
    return peak_live_bytes(record_memory_events(run))


def record_memory_events(run: Callable[[], object]) -> list[MemoryEvent]:
    """Call `run` and return what the profiler saw of the CPU allocator, in order."""
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as profiler:
        run()
    events = list(profiler.profiler.kineto_results.experimental_event_tree())
    for event in events:
        events.extend(event.children)
    allocations = [event for event in events if event.tag == _EventType.Allocation]
    allocations.sort(key=lambda event: event.start_time_ns)
    return [MemoryEvent(event.extra_fields.ptr, event.extra_fields.alloc_size) for event in allocations]


def peak_live_bytes(events: Iterable[MemoryEvent]) -> int:
    """Return the most bytes that were allocated at once.

    The profiler misses a free on another thread, and gloo's threads often hold the last reference to a buffer. Such a
    block counts until its memory is allocated again, so the result is an upper bound.
    """
    live: dict[int, int] = {}
    peak = 0
    for event in events:
        if event.nbytes < 0:
            live.pop(event.address, None)
            continue
        end = event.address + event.nbytes
        reused = [address for address, nbytes in live.items() if address < end and event.address < address + nbytes]
        for address in reused:
            del live[address]
        live[event.address] = event.nbytes
        peak = max(peak, sum(live.values()))
    return peak
