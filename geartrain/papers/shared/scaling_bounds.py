"""Two formulas that bound the useful number of devices and of parameter servers.

    lemma 1   efficiency = (1 + R) / (1 + G R)            G devices; R = T_O / T_C is the ratio of serial time to
                                                          parallelizable time, both on one device
    lemma 2   N >= 2 S W / (B T)                          servers, so that pushes and pulls of S bytes by W workers hide
                                                          behind T seconds of computing; B bytes per second and server

Efficiency refers to time per sample and ignores that a larger batch may need more samples. Lemma 2 assumes that
parameters are sharded evenly by bytes and that links carry no other traffic.

Source: Zou and others, 2017, arXiv 1709.06622, lemmas 1 and 2, recalled; each is derived again from its terms.
"""

from __future__ import annotations

import math

_REL_TOL = 1e-9
"""Relative tolerance that keeps rounding errors from changing a server count."""


def amdahl_efficiency(devices: int, overhead: float) -> float:
    """Return the scaling efficiency by Amdahl's law: the speedup over one device divided by `devices`.

    Args:
        overhead: R, the ratio of serial to parallelizable time.
    """
    return (1 + overhead) / (1 + devices * overhead)


def min_parameter_servers(size: float, workers: int, bandwidth: float, compute: float) -> int | None:
    """Return the fewest parameter servers that hide gradient pushes and weight pulls behind compute, or None.

    Args:
        size: Total parameter bytes.
        workers: Number of workers; each pushes and pulls all parameters every round.
        bandwidth: Bytes per second per server.
        compute: Compute seconds per round.
    """
    needed = 2 * size * workers / bandwidth
    if not needed:
        return 1
    if compute <= 0:
        return None
    return max(1, math.ceil(needed / compute * (1 - _REL_TOL)))
