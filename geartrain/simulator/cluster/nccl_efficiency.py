"""The time of NCCL collectives inside a node, with coefficients fitted to nccl-tests on 2, 4 and 8 GPUs.

Coefficients are relative to the node's link, so they carry over to related machines and follow edits of its bandwidth
and latency. `benchmarks/accuracy/fit_devices.py` fits them and writes `nccl_efficiency.json`.

Source of the measurements: NVIDIA's ai-dynamo/aiconfigurator; see NOTICE.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
from pydantic import TypeAdapter

from geartrain.simulator.cluster.spec import LinkSpec

NCCL_EFFICIENCY_FILE = Path(__file__).with_suffix(".json")


@dataclass(frozen=True, kw_only=True)
class CollectiveEfficiency:
    """Fitted coefficients for the time of one collective type and group size.

    Attributes:
        latency_factor: Time of the smallest collective, as a multiple of the link's latency.
        bandwidth_fraction: Bus bandwidth of large collectives over the link's raw bandwidth. It can exceed 1 where the
            switch performs the reduction.
        small_message_penalty: Extra time per byte of NCCL's low-latency protocols, relative to large collectives.
        transition_bytes: Traffic at which half of that penalty remains.
    """

    latency_factor: float
    bandwidth_fraction: float
    small_message_penalty: float
    transition_bytes: float

    def seconds(self, bus_bytes: float, link: LinkSpec) -> float:
        """Return the time of a collective in which a ring algorithm would send `bus_bytes` bytes per rank."""
        penalty = self.small_message_penalty / (1 + bus_bytes / self.transition_bytes)
        transfer = bus_bytes * (1 + penalty) / (link.bandwidth * self.bandwidth_fraction)
        return self.latency_factor * link.latency + transfer


@cache
def _load_collective_efficiencies() -> Mapping[str, Mapping[str, Mapping[int, CollectiveEfficiency]]]:
    """Return the fitted coefficients by GPU, collective type and group size."""
    schema = TypeAdapter(dict[str, dict[str, dict[int, CollectiveEfficiency]]])
    return schema.validate_json(NCCL_EFFICIENCY_FILE.read_bytes())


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


def intra_node_collective_seconds(gpu: str, kind: str, num_ranks: int, nbytes: int, link: LinkSpec) -> float | None:
    """Return the time of a collective on `link` with NCCL's efficiency on `gpu`, or None if `kind` was not measured.

    Group sizes are interpolated. Beyond the largest measured one, the bus bandwidth stays constant and the latency
    keeps growing linearly, as in a ring.
    """
    fits = _load_collective_efficiencies()[gpu].get(kind)
    if fits is None:
        return None
    sizes = sorted(fits)
    bus_bytes = nbytes * bus_bandwidth_factor(kind, num_ranks)
    seconds = float(np.interp(num_ranks, sizes, [fits[size].seconds(bus_bytes, link) for size in sizes]))
    latency_per_rank = (fits[sizes[-1]].latency_factor - fits[sizes[0]].latency_factor) / (sizes[-1] - sizes[0])
    return seconds + max(0, num_ranks - sizes[-1]) * max(0.0, latency_per_rank) * link.latency
