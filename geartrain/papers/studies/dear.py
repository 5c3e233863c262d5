"""Model the speedup of DeAR, which overlaps reduce-scatter with backward and all-gather with the next forward.

One model has all-reduce times linear in the bytes; the other has transfers that can be split at no cost.

Source: derived from the authors' code of Zhang et al., 2023, arXiv 2302.12445.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Literal

from geartrain.distributed.gradient_exchange.deferred_update_cost import (
    bucket_parameters_by_module,
    layer_indices_by_bucket,
)
from geartrain.models.workloads import get_workload
from geartrain.strategies.data_parallel.dear.cost import (
    DeARBucketTimes,
    estimate_step_time,
)


def ideal_step_time(
    method: Literal["wfbp", "priority", "dear"], forward: float, backward: float, all_reduce: float
) -> float:
    """Return the step time if gradient transfers can be split arbitrarily to overlap with compute.

    wfbp      forward + max(backward, all_reduce)                  (wait-free backpropagation)
    priority  max(forward + backward, all_reduce)
    dear      max(forward, all_reduce / 2) + max(backward, all_reduce / 2)
    """
    if method == "wfbp":
        return forward + max(backward, all_reduce)
    if method == "priority":
        return max(forward + backward, all_reduce)
    return max(forward, all_reduce / 2) + max(backward, all_reduce / 2)


def ideal_overlap_speedup(all_reduce: float, forward: float = 1.0, backward: float = 2.0) -> float:
    """Return DeAR's speedup over overlapping all-reduce with backward only, if transfers can be split freely."""
    times = (forward, backward, all_reduce)
    return ideal_step_time("wfbp", *times) / ideal_step_time("dear", *times)


def all_reduce_time(startup: float, per_byte: float, nbytes: float) -> float:
    """Return the seconds of an all-reduce in the linear cost model, `startup + per_byte * nbytes`."""
    return startup + per_byte * nbytes


def bucketed_step_time(
    method: Literal["wfbp", "dear"],
    workload: str,
    alone: float,
    batch: int,
    startup: float,
    per_byte: float,
    threshold: float = 25e6,
) -> float:
    """Return the seconds per step with adjacent modules fused into buckets.

    Both strategies use the same buckets. An all-reduce takes a + b * bytes; reduce-scatter and all-gather each take
    half. Compute time excludes the update and is proportional to each layer's FLOPs.

    Args:
        method: "dear", or "wfbp" (wait-free backpropagation: full all-reduces overlapped with backward).
        workload: Preset name.
        alone: Samples per second of a single worker.
        batch: Local batch size.
        startup, per_byte: a in seconds and b in seconds per byte.
        threshold: Bucket size in bytes.
    """
    spec = get_workload(workload)
    forward, backward = _layer_times(workload, batch, batch / alone)
    groups = bucket_parameters_by_module(spec, round(threshold), None)
    sizes = [sum(spec.parameters[i].numel for i in group) * spec.element_size for group in groups]
    all_reduce_times = [all_reduce_time(startup, per_byte, size) for size in sizes]
    backward_fraction = {"wfbp": 1.0, "dear": 0.5}[method]
    rows = DeARBucketTimes(
        layers=layer_indices_by_bucket(spec, groups),
        reduce_scatter_seconds=[backward_fraction * seconds for seconds in all_reduce_times],
        all_gather_seconds=[(1 - backward_fraction) * seconds for seconds in all_reduce_times],
        optimizer_seconds=[0.0] * len(groups),
    )
    return estimate_step_time(forward, backward, rows).seconds


def speedup_over_bucketed_all_reduce(
    workload: str, single_throughput: float, batch: int, startup: float, per_byte: float, threshold: float = 25e6
) -> float:
    """Return DeAR's speedup over wait-free backpropagation with the same buckets; see `bucketed_step_time`."""
    args = (workload, single_throughput, batch, startup, per_byte, threshold)
    return bucketed_step_time("wfbp", *args) / bucketed_step_time("dear", *args)


@lru_cache(maxsize=8)
def _layer_times(workload: str, batch: int, seconds: float) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return per-layer forward and backward times, scaled to sum to `seconds`."""
    spec = get_workload(workload)
    forward = [layer.forward_fixed_flop + batch * layer.forward_flop for layer in spec.layers]
    backward = [layer.backward_fixed_flop + batch * layer.backward_flop for layer in spec.layers]
    scale = seconds / (sum(forward) + sum(backward))
    return tuple(scale * flop for flop in forward), tuple(scale * flop for flop in backward)
