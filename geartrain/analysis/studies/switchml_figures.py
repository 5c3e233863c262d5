"""What the wire allows SwitchML at most: numbers and images per second, and the gain over a ring."""

from __future__ import annotations

from geartrain.models import get_workload


def elements_per_second(bandwidth: float, payload: int, header: int) -> float:
    """Numbers of 32 bits that can be aggregated in a second: rate / (4 (1 + header / payload)).

    Args:
        rate: bytes per second.
        payload, header: bytes of a packet, the header with all that the wire adds.
    """
    return bandwidth / (4 * (1 + header / payload))


def gain_over_ring(num_workers: int) -> float:
    """How many times as many bytes a worker sends in a ring: 2 (n - 1) / n."""
    return 2 * (num_workers - 1) / num_workers


def images_per_second(
    workload: str, single_throughput: float, num_workers: int, batch: int, bandwidth: float, payload: int, header: int
) -> float:
    """Training throughput where nothing of the aggregation is hidden: W b / (W b / alone + T).

    Args:
        workload: a preset.
        alone: images per second of all workers if communication took no time.
        batch: images of one worker.
        rate, payload, header: as above.
    """
    images = num_workers * batch
    aggregating = get_workload(workload).num_parameters / elements_per_second(bandwidth, payload, header)
    return images / (images / single_throughput + aggregating)
