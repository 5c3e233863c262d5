"""Exact formulas for AdaScale's gain from larger batches and ABS-SGD's on heterogeneous devices."""

from __future__ import annotations

from collections.abc import Sequence


def adascale_gain(noise: float, scale: float) -> float:
    """Return AdaScale's progress per step when the batch grows by `scale`: (noise + 1) / (noise / scale + 1).

    `noise` is the gradient's variance over its squared mean. The gain is at most `scale` and at most 1 + noise.
    """
    return (noise + 1) / (noise / scale + 1)


def abs_sgd_throughput_gain(speeds: Sequence[float], communication: float) -> float:
    """Return the throughput of ABS-SGD, which gives faster devices more samples, relative to synchronous SGD.

    For W devices and short micro-batches, against an evenly split batch:

        (sum_i v_i) / (W min v) * (1 + A / t)

    Args:
        speeds: v_i, the compute speed of each device.
        communication: A/t, the all-reduce time divided by the slowest worker's compute time.
    """
    return sum(speeds) / (len(speeds) * min(speeds)) * (1 + communication)
