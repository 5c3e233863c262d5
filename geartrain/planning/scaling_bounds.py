"""Two formulas that bound the useful number of devices and of parameter servers.

    lemma 1   speedup    = G (1 + R) / (1 + G R)          G devices; R = T_O / T_C is the ratio of serial time to
              efficiency = (1 + R) / (1 + G R)            parallelizable time, both on one device
              R <= (1 - a) / (a G - 1)                    for an efficiency of a on G devices
              G <= (1 + R - a) / (a R)                    likewise
    lemma 2   N >= 2 S W / (B T)                          servers, so that pushes and pulls of S bytes by W workers hide
                                                          behind T seconds of computing; B bytes per second and server

Efficiency refers to time per sample and ignores that a larger batch may need more samples. Lemma 2 assumes that
parameters are sharded evenly by bytes and that links carry no other traffic.

Source: Zou and others, 2017, arXiv 1709.06622, lemmas 1 and 2, recalled; each is derived again from its terms.
"""

from __future__ import annotations

import math

_REL_TOL = 1e-9
"""Relative tolerance that keeps rounding errors from changing a device or server count."""


def amdahl_speedup(devices: int, overhead: float) -> float:
    """Return the speedup of `devices` devices over one, by Amdahl's law.

    Args:
        overhead: R, the ratio of serial to parallelizable time.
    """
    return devices * amdahl_efficiency(devices, overhead)


def amdahl_efficiency(devices: int, overhead: float) -> float:
    """Return the scaling efficiency by Amdahl's law: the speedup over one device divided by `devices`."""
    return (1 + overhead) / (1 + devices * overhead)


def max_serial_time_ratio(target_efficiency: float, devices: int) -> float:
    """Return the largest ratio of serial to parallelizable time at which `devices` reach the target efficiency.

    The result is infinite if any ratio does.

    Args:
        target_efficiency: A value in (0, 1].
    """
    if target_efficiency * devices <= 1:
        return math.inf
    return (1 - target_efficiency) / (target_efficiency * devices - 1)


def max_efficient_devices(target_efficiency: float, overhead: float, max_devices: int) -> int:
    """Return the largest device count that reaches the target efficiency, at least 1.

    Args:
        target_efficiency: A value in (0, 1].
        overhead: R, the ratio of serial to parallelizable time.
        max_devices: Number of devices available.
    """
    if overhead <= 0:
        return max_devices
    bound = (1 + overhead - target_efficiency) / (target_efficiency * overhead)
    return max(1, min(max_devices, math.floor(min(bound, max_devices) * (1 + _REL_TOL))))


def min_parameter_servers(
    size: float,
    workers: int,
    bandwidth: float,
    compute: float,
    *,
    duplex: bool = False,
    largest_share: float | None = None,
) -> int | None:
    """Return the fewest parameter servers that hide gradient pushes and weight pulls behind compute, or None.

    Args:
        size: Total parameter bytes.
        workers: Number of workers; each pushes and pulls all parameters every round.
        bandwidth: Bytes per second per server.
        compute: Compute seconds per round.
        duplex: Whether pushes and pulls run concurrently, each at full bandwidth.
        largest_share: Minimum fraction of the bytes on the most loaded server, if tensors are not split.
    """
    needed = (1 if duplex else 2) * size * workers / bandwidth
    if not needed:
        return 1
    if compute <= 0 or (largest_share is not None and needed * largest_share > compute * (1 + _REL_TOL)):
        return None
    return max(1, math.ceil(needed / compute * (1 - _REL_TOL)))


def push_pull_round_time(
    size: float,
    workers: int,
    servers: int,
    rate: float,
    compute: float,
    *,
    worker_rate: float = math.inf,
    duplex: bool = False,
    largest_share: float = 0.0,
) -> float:
    """Return the seconds of a parameter-server round in which pushes and pulls overlap compute.

        max(T, 2 S W max(1/N, s) / B, 2 S / B_w)

    Args:
        size: S, total parameter bytes.
        workers, servers: W and N, the numbers of workers and servers.
        rate, worker_rate: B and B_w, bytes per second of a server and of a worker.
        compute: T, compute seconds per round.
        duplex: Whether pushes and pulls run concurrently, each at full bandwidth.
        largest_share: s, the minimum fraction of the bytes on the most loaded server.
    """
    moved = (1 if duplex else 2) * size
    return max(compute, moved * workers * max(1 / servers, largest_share) / rate, moved / worker_rate)
