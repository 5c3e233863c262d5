"""What AdaScale gains from larger batches, and ABS-SGD from devices of unlike speed, in settings known exactly."""

from __future__ import annotations

from collections.abc import Sequence


def gain_of(noise: float, scale: float) -> float:
    """The gain where sigma^2/mu^2 is known: (noise + 1) / (noise/S + 1); at most S, and at most 1 + noise."""
    return (noise + 1) / (noise / scale + 1)


def throughput_gain(speeds: Sequence[float], communication: float) -> float:
    """Samples per second against synchronous SGD with equal shares, for micro-batches that are short.

        (sum_i v_i) / (W min v) * (1 + A / t)

    Args:
        speeds: v_i of the devices.
        communication: A/t, time of the all-reduce by that of the slowest worker's computing.
    """
    return sum(speeds) / (len(speeds) * min(speeds)) * (1 + communication)
