"""The sources of a cluster description's hardware parameters, and its raw measurements.

    origins     key path of a constant -> "measured: ...", "given: ..." or "default: ..."
    measured    times of collectives and rank pairs, against which a fit can be checked

`geartrain calibrate` writes both; a file written by hand may have them too.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import AfterValidator, Field

from geartrain.common.errors import closest_name
from geartrain.simulator.cluster.fields import (
    DurationSeconds,
    FrozenSpec,
    LinkBandwidth,
    MemoryBandwidth,
    NonEmptyStr,
    NonNegativeIndex,
    PositiveCount,
    SizeInBytes,
    validate_not_empty,
)

PROVENANCE_PREFIXES = ("measured", "given", "default")
"""Labels for where a cluster constant came from: calibration, the author or system, or a default."""

CollectiveKind = Literal["all_reduce", "broadcast", "reduce", "all_gather", "reduce_scatter", "all_to_all"]


def _validate_provenance(text: str) -> str:
    word = text.partition(":")[0].partition(" ")[0]
    if word in PROVENANCE_PREFIXES:
        return text
    suggestion = closest_name(word, PROVENANCE_PREFIXES)
    hint = f"; did you mean {suggestion!r}?" if suggestion else ""
    raise ValueError(
        f"{text!r} is not a valid origin: it must begin with {', '.join(PROVENANCE_PREFIXES[:-1])} or "
        f"{PROVENANCE_PREFIXES[-1]}{hint}"
    )


ProvenanceStr = Annotated[str, AfterValidator(_validate_provenance)]


def bus_bandwidth_factor(kind: str, num_ranks: int) -> float:
    """Return the busiest link's traffic as a multiple of a collective's size, for the best algorithm.

        all_reduce                                 2 (n - 1) / n
        all_gather, reduce_scatter, all_to_all     (n - 1) / n
        broadcast, reduce                          1

    Source: the convention of NCCL's tests, as used by Ren, Yoo and Hoisie (2019, arXiv 1905.08764); the factors are
    recalled, not read there.
    """
    if kind in ("broadcast", "reduce"):
        return 1.0
    share = (num_ranks - 1) / num_ranks
    return 2 * share if kind == "all_reduce" else share


class CollectiveTime(FrozenSpec):
    """The measured time of a collective of one size.

    Args:
        kind: Collective type.
        size: Bytes, as defined in `geartrain.simulator.network.collectives`.
        time: Median over repetitions of the slowest rank's time, in seconds.
        min_time: Minimum over repetitions, in seconds.
    """

    kind: CollectiveKind
    size: SizeInBytes
    time: DurationSeconds
    min_time: DurationSeconds

    def algorithm_bandwidth(self) -> float:
        """Return `size / time` in bytes per second."""
        return self.size / self.time if self.time else float("inf")

    def bus_bandwidth(self, num_ranks: int) -> float:
        """Return the bytes per second on the busiest rank's link, comparable with link bandwidth."""
        return self.algorithm_bandwidth() * bus_bandwidth_factor(self.kind, num_ranks)


class RankPairMeasurement(FrozenSpec):
    """One-way latency (half the fastest ping-pong) and uncontended bandwidth between two ranks."""

    source: NonNegativeIndex
    target: NonNegativeIndex
    latency: DurationSeconds
    bandwidth: LinkBandwidth


class CollectiveTimeCurve(FrozenSpec):
    """A piecewise model of a collective's time as a function of its size s.

        s <= size_flat    overhead
        between           f s / 10^(a / (1 + exp(-k (x - x0))) + b)      x = log2 s
        size_full <= s    f s / rate + overhead

    Here f is `bus_bandwidth_factor`. The middle segment is clamped between the other two, so that more bytes never take
    less time.

    Args:
        kind, ranks: Collective type and group size.
        overhead: Seconds for sizes up to `size_flat`.
        size_flat: Largest latency-bound size, in bytes.
        size_full: Smallest size that saturates the bandwidth, in bytes.
        bandwidth: Bus bandwidth for large sizes, in bytes per second.
        sigmoid: Parameters (a, x0, k, b) of the logarithm of the bandwidth in bytes per second.

    Source: Lin et al. (2024, arXiv 2404.12674), the collectives of the authors' code.
    """

    kind: CollectiveKind
    ranks: PositiveCount
    overhead: DurationSeconds
    size_flat: SizeInBytes
    size_full: SizeInBytes
    bandwidth: LinkBandwidth
    sigmoid: tuple[float, float, float, float]

    def seconds(self, nbytes: int) -> float:
        """Return the time of a collective of `nbytes` bytes."""
        if nbytes <= self.size_flat:
            return self.overhead
        if nbytes >= self.size_full:
            return self._bandwidth_bound_seconds(nbytes)
        height, middle, steepness, low = self.sigmoid
        log_bandwidth = height / (1 + math.exp(-steepness * (math.log2(nbytes) - middle))) + low
        between: float = bus_bandwidth_factor(self.kind, self.ranks) * nbytes / 10**log_bandwidth
        return min(max(between, self.overhead), self._bandwidth_bound_seconds(self.size_full))

    def _bandwidth_bound_seconds(self, nbytes: int) -> float:
        return bus_bandwidth_factor(self.kind, self.ranks) * nbytes / self.bandwidth + self.overhead


class CollectiveTimeTable(FrozenSpec):
    """The measured times of one collective type and process group by size, as nccl-tests prints them.

    Args:
        kind, ranks, nodes: Collective type, group size, and the number of nodes that the group spans.
        link_bandwidth, link_latency: The link during the measurement: `intra_node` for one node, otherwise `link`.
        overhead: The part of each time that is due to latency.
        times: Pairs of a size and its time.
    """

    kind: CollectiveKind
    ranks: PositiveCount
    nodes: PositiveCount
    link_bandwidth: LinkBandwidth
    link_latency: DurationSeconds
    overhead: DurationSeconds
    times: Annotated[tuple[tuple[SizeInBytes, DurationSeconds], ...], AfterValidator(validate_not_empty)]

    def seconds(self, nbytes: int, link_bandwidth: float, link_latency: float) -> float | None:
        """Return the interpolated time, rescaled to the given link, or None below the smallest measured size."""
        sizes, times = zip(*sorted(self.times), strict=True)
        if nbytes < sizes[0]:
            return None
        transfer = max(0.0, float(np.interp(nbytes, sizes, times)) - self.overhead) * max(
            1.0, float(nbytes / sizes[-1])
        )
        latency_scale = link_latency / self.link_latency if self.link_latency else 1.0
        return self.overhead * latency_scale + transfer * self.link_bandwidth / link_bandwidth


class NodeContention(FrozenSpec):
    """The measured slowdown of ranks that compete for the CPUs and memory bandwidth of one node.

    Args:
        ranks: Number of ranks computing concurrently.
        slowdown: Compute time relative to a rank running alone.
        overlap_slowdown: Compute seconds lost per second of overlapped communication. It exceeds 1 if an overlapped
            collective uses more CPU than one that runs alone.
    """

    ranks: PositiveCount
    slowdown: Annotated[float, Field(ge=1)]
    overlap_slowdown: Annotated[float, Field(ge=0)] = 0.0


class Measurements(FrozenSpec):
    """Raw measurements of a cluster, stored alongside its fitted constants.

    Args:
        ranks: Number of participating ranks.
        backend: Communication backend, e.g. "gloo".
        reduction_bandwidth: Throughput of a local tensor addition, in bytes per second.
        pairs: Point-to-point measurements.
        collectives: Collective times by type and size.
        curves: Curves fitted to the collective times.
        tables: Collective times imported from nccl-tests.
        contention: Contention between the ranks of one node.
    """

    ranks: PositiveCount
    backend: NonEmptyStr
    reduction_bandwidth: MemoryBandwidth | None = None
    pairs: tuple[RankPairMeasurement, ...] = ()
    collectives: tuple[CollectiveTime, ...] = ()
    curves: tuple[CollectiveTimeCurve, ...] = ()
    tables: tuple[CollectiveTimeTable, ...] = ()
    contention: tuple[NodeContention, ...] = ()

    def collective_time_curve(self, kind: str, ranks: int) -> CollectiveTimeCurve | None:
        """Return the fitted curve of time over message size for a collective type and group size, or None."""
        return next((entry for entry in self.curves if (entry.kind, entry.ranks) == (kind, ranks)), None)

    def node_contention(self, ranks: int) -> NodeContention | None:
        """Return the compute slowdown measured when `ranks` ranks share one node, or None if not measured."""
        return next((entry for entry in self.contention if entry.ranks == ranks), None)

    def collective_seconds(self, kind: str, size: int) -> float | None:
        """Return the measured seconds for a collective type and size, or None."""
        return next((entry.time for entry in self.collectives if (entry.kind, entry.size) == (kind, size)), None)


def nested_key_paths(data: Any, prefix: str = "") -> Iterator[str]:
    """Yield every key path in `data`, e.g. `nodes[0].device.flops.fp32`, including tables and lists."""
    if prefix:
        yield prefix
    if isinstance(data, Mapping):
        for key, value in data.items():
            yield from nested_key_paths(value, f"{prefix}.{key}" if prefix else str(key))
    elif isinstance(data, list | tuple):
        for index, value in enumerate(data):
            yield from nested_key_paths(value, f"{prefix}[{index}]")


def find_provenance(key_path: str, origins: Mapping[str, str]) -> str | None:
    """Return the note on where a cluster-file value came from, inherited from parent keys, or None."""
    while key_path:
        if key_path in origins:
            return origins[key_path]
        key_path = key_path[: max(key_path.rfind("."), key_path.rfind("["), 0)]
    return None


def provenance_errors(data: Mapping[str, Any], origins: Mapping[str, str]) -> Iterator[str]:
    """Yield an error message for each provenance note whose key is not in the cluster file."""
    known = tuple(nested_key_paths(data))
    for key in origins:
        if key not in known:
            suggestion = closest_name(key, known)
            hint = f"; did you mean {suggestion!r}?" if suggestion else ""
            yield f"origins: {key!r} is not a key of this file{hint}"
