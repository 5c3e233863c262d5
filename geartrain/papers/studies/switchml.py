"""Throughput formulas for SwitchML, which sums gradients in the network switch, and its gain over a ring."""

from __future__ import annotations

from geartrain.models.workloads import get_workload


def elements_per_second(bandwidth: float, payload: int, header: int) -> float:
    """Return the 32-bit gradient elements that a switch sums per second, allowing for packet headers.

    Args:
        bandwidth: Bytes per second.
        payload, header: Bytes per packet; `header` includes all link-layer overhead.
    """
    return bandwidth / (4 * (1 + header / payload))


def speedup_over_ring_all_reduce(num_workers: int) -> float:
    """Return the bytes a worker sends in a ring all-reduce relative to SwitchML: 2 (n - 1) / n."""
    return 2 * (num_workers - 1) / num_workers


def images_per_second(
    workload: str, single_throughput: float, num_workers: int, batch: int, bandwidth: float, payload: int, header: int
) -> float:
    """Return the images per second if each step takes its compute time plus the gradient aggregation time.

    Args:
        workload: Preset name.
        single_throughput: Images per second of all workers if communication took no time.
        batch: Images per worker.
        bandwidth, payload, header: As in `elements_per_second`.
    """
    images = num_workers * batch
    aggregating = get_workload(workload).num_parameters / elements_per_second(bandwidth, payload, header)
    return images / (images / single_throughput + aggregating)
