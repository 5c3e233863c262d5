"""What DeAR gains, on all-reduces that take a + b * bytes and where transfers can be divided at will.

Source: derived from the authors' code of Zhang et al., 2023, arXiv 2302.12445.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Literal

from geartrain.models import get_workload
from geartrain.strategies.data_parallel.dear.cost import Groups, layers_of, module_groups, timeline


def ideal_step(
    method: Literal["wfbp", "priority", "dear"], forward: float, backward: float, all_reduce: float
) -> float:
    """Seconds of a step whose transfers can be divided at will, halves of an all-reduce taking half of its time.

    wfbp      t_ff + max(t_bp, t_ar)
    priority  max(t_ff + t_bp, t_ar)
    dear      max(t_ff, t_ar / 2) + max(t_bp, t_ar / 2)
    """
    if method == "wfbp":
        return forward + max(backward, all_reduce)
    if method == "priority":
        return max(forward + backward, all_reduce)
    return max(forward, all_reduce / 2) + max(backward, all_reduce / 2)


def ideal_gain(all_reduce: float, forward: float = 1.0, backward: float = 2.0) -> float:
    """How many times faster than WFBP, by `ideal_step`."""
    times = (forward, backward, all_reduce)
    return ideal_step("wfbp", *times) / ideal_step("dear", *times)


def all_reduce_time(startup: float, per_byte: float, nbytes: float) -> float:
    """T = a + b * bytes, as it was measured for a cluster."""
    return startup + per_byte * nbytes


def fused_step(
    method: Literal["wfbp", "dear"],
    workload: str,
    alone: float,
    batch: int,
    startup: float,
    per_byte: float,
    threshold: float = 25e6,
) -> float:
    """Seconds of a step in which neighbouring modules are fused, with all-reduces of a + b * bytes.

    Both methods have the same groups; halves take half of an all-reduce. Computing, without updates, is in proportion
    to the layers' work.

    Args:
        method: "wfbp": whole all-reduces behind backward, wait-free backpropagation; "dear".
        workload: name of a preset.
        alone: samples per second of one worker alone.
        batch: samples of a worker.
        startup, per_byte: a in seconds and b in seconds per byte.
        threshold: bytes of a group.
    """
    shape = get_workload(workload)
    forward, backward = _layers_alone(workload, batch, batch / alone)
    groups = module_groups(shape, round(threshold), None)
    sizes = [sum(shape.parameters[i].numel for i in group) * shape.element_size for group in groups]
    whole = [all_reduce_time(startup, per_byte, size) for size in sizes]
    behind = {"wfbp": 1.0, "dear": 0.5}[method]
    rows = Groups(
        layers=layers_of(shape, groups),
        scatter=[behind * seconds for seconds in whole],
        gather=[(1 - behind) * seconds for seconds in whole],
        update=[0.0] * len(groups),
    )
    return timeline(forward, backward, rows).seconds


def gain_over_buckets(
    workload: str, single_throughput: float, batch: int, startup: float, per_byte: float, threshold: float = 25e6
) -> float:
    """How many times faster than wait-free backpropagation with the same groups, see `fused_step`."""
    setting = (workload, single_throughput, batch, startup, per_byte, threshold)
    return fused_step("wfbp", *setting) / fused_step("dear", *setting)


@lru_cache(maxsize=8)
def _layers_alone(workload: str, batch: int, seconds: float) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Forward and backward of each layer on a device that takes so long for all of them."""
    shape = get_workload(workload)
    forward = [layer.forward_fixed_flop + batch * layer.forward_flop for layer in shape.layers]
    backward = [layer.backward_fixed_flop + batch * layer.backward_flop for layer in shape.layers]
    scale = seconds / (sum(forward) + sum(backward))
    return tuple(scale * flop for flop in forward), tuple(scale * flop for flop in backward)
