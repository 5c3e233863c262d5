"""DT-FM's objective: the communication time of a partition of devices into pipeline stages.

    data parallel   max over devices of the sum, over its replicas, of 2 (latency + gradient shard / bandwidth)
    between stages  bottleneck matching of their devices, with edges of 2 (latency + activations / bandwidth)
    total           data parallel + shortest path through all stages

Source: Yuan et al., 2022, arXiv 2206.01288.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import cache
from itertools import combinations, pairwise

import numpy as np
from numpy.typing import NDArray

from geartrain.simulator.cluster.placement import Placement

DeviceGrid = NDArray[np.int64]
"""Device indices shaped `(stages, replicas)`."""

_MAX_EXACT_PATH_LENGTH = 10


def pairwise_latency_and_bandwidth(
    placement: Placement, stride: int = 1
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return the latencies (s) and bandwidths (B/s) between every `stride`-th worker, averaged over both directions."""
    ranks = range(0, placement.num_workers, stride)
    latency = np.zeros((len(ranks), len(ranks)))
    bandwidth = np.zeros((len(ranks), len(ranks)))
    for row, source in enumerate(ranks):
        for column, target in enumerate(ranks):
            latency[row, column] = placement.route(source, target).delay
            bandwidth[row, column] = placement.bandwidth(source, target)
    return (latency + latency.T) / 2, (bandwidth + bandwidth.T) / 2


class StagePlacementCost:
    """Scores assignments of devices to pipeline stages by communication time.

    Args:
        latency, bandwidth: Symmetric tables of seconds and bytes per second; 0 and infinite on the diagonal.
        gradient_bytes: Size of one stage's gradients.
        activation_bytes: Size of the activations that one replica passes between two stages per step.

    Attributes:
        activation_seconds: Time to exchange activations and their gradients between each two devices.
    """

    def __init__(
        self,
        latency: NDArray[np.float64],
        bandwidth: NDArray[np.float64],
        num_stages: int,
        gradient_bytes: float,
        activation_bytes: float,
    ) -> None:
        self.num_stages = num_stages
        num_devices = len(latency)
        shard_bytes = gradient_bytes * num_stages / num_devices  # a stage's gradients are sharded over its replicas
        self._gradient_seconds = 2 * (latency + shard_bytes / bandwidth)
        self.activation_seconds = 2 * (latency + activation_bytes / bandwidth)
        self._matching_seconds: dict[bytes, float] = {}

    def total_seconds(self, stages: DeviceGrid) -> float:
        """Return the communication time of a grouping of devices into pipeline stages, in their best order."""
        pipeline_seconds, _ = shortest_hamiltonian_path(self._activation_transfer_seconds(stages))
        return self.gradient_sync_seconds(stages) + pipeline_seconds

    def gradient_sync_seconds(self, stages: DeviceGrid) -> float:
        """Return the time in which the slowest device exchanges gradient shards with all others of its stage."""
        seconds = self._gradient_seconds[stages[:, :, None], stages[:, None, :]]  # (stages, replicas, replicas)
        return float(seconds.sum(axis=2).max())

    def order_devices_into_pipelines(self, stages: DeviceGrid) -> DeviceGrid:
        """Reorder a matrix of devices so that its rows are consecutive stages and its columns are pipelines."""
        _, order = shortest_hamiltonian_path(self._activation_transfer_seconds(stages))
        rows = [np.sort(stages[order[0]])]
        for stage in stages[order[1:]]:
            edges = self.activation_seconds[np.ix_(rows[-1], stage)]
            _, successors = bottleneck_matching(edges)
            rows.append(stage[successors])
        return np.array(rows)

    def _activation_transfer_seconds(self, stages: DeviceGrid) -> NDArray[np.float64]:
        """Return, for each two stages, the time of the slowest link in the best matching of their devices."""
        seconds = np.zeros((len(stages), len(stages)))
        stages = np.sort(stages)
        for first, second in combinations(range(len(stages)), 2):
            edges = self.activation_seconds[stages[first, :, None], stages[second]]
            # Offspring share most stages with their parents, so the same matchings recur.
            key = edges.tobytes()
            if key not in self._matching_seconds:
                self._matching_seconds[key], _ = bottleneck_matching(edges)
            seconds[first, second] = self._matching_seconds[key]
            seconds[second, first] = self._matching_seconds[key]
        return seconds


def bottleneck_matching(costs: NDArray[np.float64]) -> tuple[float, NDArray[np.int64]]:
    """Match rows to columns so that the largest cost is minimal. Return that cost and each row's column."""
    from scipy.optimize import linear_sum_assignment  # slow to import

    def has_matching(threshold: float) -> bool:
        rows, columns = linear_sum_assignment(costs > threshold)  # uses as few edges above the threshold as it can
        return bool(costs[rows, columns].max() <= threshold)

    # Binary search for the lowest threshold that allows a perfect matching.
    thresholds = np.unique(costs).tolist()
    bottleneck = thresholds[bisect_left(thresholds, True, key=has_matching)]
    # Among those matchings, take the one with the smallest sum.
    _, columns = linear_sum_assignment(np.where(costs > bottleneck, np.inf, costs))
    return bottleneck, columns


def shortest_hamiltonian_path(distances: NDArray[np.float64]) -> tuple[float, list[int]]:
    """Return the length and order of the shortest path through all vertices: exact for up to 10, and else greedy."""
    if len(distances) <= _MAX_EXACT_PATH_LENGTH:
        paths = [_held_karp_path(distances)]
    else:
        paths = [nearest_neighbor_path(distances, start) for start in range(len(distances))]
    candidates = []
    for path in paths:
        length = sum(distances[edge] for edge in pairwise(path))
        candidates.append((float(length), path))
    return min(candidates)


def nearest_neighbor_path(distances: NDArray[np.float64], start: int) -> list[int]:
    """Return the path from `start` that always continues with the nearest vertex not yet visited."""
    path = [start]
    remaining = distances.copy()
    while len(path) < len(distances):
        remaining[:, path[-1]] = np.inf
        path.append(int(remaining[path[-1]].argmin()))
    return path


def _held_karp_path(distances: NDArray[np.float64]) -> list[int]:
    """Return the shortest path through all vertices, by dynamic programming over the subsets of vertices."""
    count = len(distances)
    bits = 1 << np.arange(count)
    lengths = np.full((2**count, count), np.inf)  # by bit mask of the visited vertices, and by last vertex
    lengths[bits, np.arange(count)] = 0.0
    for masks in _bit_masks_by_popcount(count)[2:]:  # a last vertex outside a mask reads a larger mask, still infinite
        lengths[masks] = (lengths[masks[:, None] ^ bits] + distances.T).min(axis=2)

    # Walk back from the best last vertex.
    mask = 2**count - 1
    path: list[int] = []
    while mask:
        candidates = lengths[mask]
        if path:
            candidates = candidates + distances[:, path[-1]]
        path.append(int(np.argmin(candidates)))
        mask ^= 1 << path[-1]
    return path


@cache
def _bit_masks_by_popcount(num_bits: int) -> list[NDArray[np.int64]]:
    sizes = np.array([mask.bit_count() for mask in range(2**num_bits)])
    return [np.flatnonzero(sizes == size) for size in range(num_bits + 1)]
