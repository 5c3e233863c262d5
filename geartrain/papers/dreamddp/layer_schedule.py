"""Assigns layers to the steps of a DreamDDP period so that exposed communication is minimal.

Layers are numbered in the order in which backward reaches them. Layer l can be sent from `ready[l]` on, takes
`comm_times[l]`, and follows the previous layer. Workers wait for whatever is unfinished when backward ends, at
`ready[-1]`:

    end_l = max(end_{l-1}, ready_l) + comm_times_l        over the layers of one step
    wait  = max(0, end of its last layer - ready[-1])

Source of the search and of the filling: Tang and others, 2025, arXiv 2502.11058, and the authors' code.

The times of all-reduces are interpolated between measurements. Backends choose their algorithm by size, so no single
latency fits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import accumulate
from statistics import median

import numpy as np

LayerSchedule = list[list[int]]
"""For each step of a period, the layers that are averaged in it, in sending order."""

Buckets = list[list[int]]
"""For each of several all-reduces, the layers that it averages."""

AllReduceTime = Callable[[int], float]
"""Maps the size of a message to the seconds of its all-reduce."""


def exposed_all_reduce_time(step_layers: Sequence[int], ready: Sequence[float], comm_times: Sequence[float]) -> float:
    """Return the seconds that a step waits after backward for the all-reduces of its layers."""
    if not step_layers:
        return 0.0
    end = 0.0
    for layer in step_layers:
        end = max(end, ready[layer]) + comm_times[layer]
    return max(0.0, end - ready[-1])


def assign_layers_to_steps_evenly(count: int, period: int) -> LayerSchedule:
    """Assign equally many consecutive layers to each of `period` steps, in which their weights are averaged.

    The last steps may get fewer layers or none.
    """
    size = math.ceil(count / period)
    layers = list(range(count))
    return [layers[step * size : (step + 1) * size] for step in range(period)]


def search_layer_to_step_assignment(ready: Sequence[float], comm_times: Sequence[float], period: int) -> LayerSchedule:
    """Choose which consecutive layers to all-reduce in each step, minimizing the total wait after backward.

    A step takes all layers whose communication is hidden by backward. The only decision is whether the first exposed
    layer goes into this step or the next. The authors try both in a search that is exponential in the period. The best
    assignment of the remaining layers does not depend on earlier decisions, so this function uses dynamic programming.

    Args:
        ready: Time in seconds at which each layer can be sent, ascending.
        comm_times: Seconds of each layer's all-reduce.
        period: Number of steps, at least 1.

    Example:
        >>> search_layer_to_step_assignment([1, 2, 3, 4, 5, 6], [4, 1, 3, 1, 2, 2], period=3)
        [[0, 1], [2], [3, 4, 5]]
    """
    count = len(ready)
    first_exposed = [_first_layer_not_overlapped(first, ready, comm_times) for first in range(count)]

    # Work backward from the last step, which must take all remaining layers. If a step begins at layer `first`,
    # `min_wait[first]` is the least wait in it and the later steps, and `stops[first]` is where the next one begins.
    min_wait = [exposed_all_reduce_time(range(first, count), ready, comm_times) for first in range(count + 1)]
    stops_by_step = [[count] * (count + 1)]
    for _ in range(period - 1):
        later_wait = min_wait
        min_wait = [0.0] * (count + 1)
        stops = [count] * (count + 1)
        for first in range(count):
            layer, wait = first_exposed[first]
            # Either this step waits for its first exposed layer,
            stops[first] = min(layer + 1, count)
            min_wait[first] = wait + later_wait[stops[first]]
            # or it leaves that layer to the next step, provided that it has another.
            if first < layer < count and later_wait[layer] < min_wait[first]:
                stops[first] = layer
                min_wait[first] = later_wait[layer]
        stops_by_step.append(stops)
    stops_by_step.reverse()

    schedule = []
    first = 0
    for stops in stops_by_step:
        schedule.append(list(range(first, stops[first])))
        first = stops[first]
    return schedule


def _first_layer_not_overlapped(first: int, ready: Sequence[float], comm_times: Sequence[float]) -> tuple[int, float]:
    """Return the first layer from `first` on whose all-reduce outlasts backward, and by how many seconds.

    Return `(len(ready), 0.0)` if all are hidden.
    """
    end = 0.0
    for layer in range(first, len(ready)):
        end = max(end, ready[layer]) + comm_times[layer]
        if end > ready[-1]:
            return layer, end - ready[-1]
    return len(ready), 0.0


def add_all_reduces_in_idle_time(
    schedule: LayerSchedule, ready: Sequence[float], comm_times: Sequence[float]
) -> LayerSchedule:
    """Schedule extra layer all-reduces where the network would be idle, without making any step longer.

    Each step gains the layers that can be sent before backward reaches its first scheduled layer.
    """
    filled = []
    for step_layers in schedule:
        if step_layers:
            first = step_layers[0]
            limit = ready[first]
        else:
            first = len(ready)
            limit = ready[-1]
        end = 0.0
        num_extra = 0
        for layer in range(first):
            end = max(end, ready[layer]) + comm_times[layer]
            if end > limit:
                break
            num_extra = layer + 1
        filled.append([*range(num_extra), *step_layers])
    return filled


def interpolate_all_reduce_time(sizes: Sequence[int], seconds: Sequence[float]) -> AllReduceTime:
    """Return the piecewise linear curve through measured all-reduces, for sizes within the measured range.

    One latency and one bandwidth would not do. Backends choose their algorithm by the size, and a ring for large
    messages can have twenty times the fixed cost of a tree for small ones.

    Example:
        >>> interpolate_all_reduce_time([1, 100, 300], [0.1, 5.0, 7.0])(200)
        6.0
    """
    by_size: dict[int, list[float]] = {}
    for size, duration in zip(sizes, seconds, strict=True):
        by_size.setdefault(size, []).append(duration)
    known_sizes = sorted(by_size)
    medians = [median(by_size[size]) for size in known_sizes]
    # Noise only adds time, and no message takes longer than a larger one.
    known_times = list(accumulate(reversed(medians), min))
    known_times.reverse()

    def all_reduce_time(size: int) -> float:
        return float(np.interp(size, known_sizes, known_times))

    return all_reduce_time


def group_layers_into_buckets(order: Sequence[int], sizes: Sequence[int], min_size: float) -> Buckets:
    """Group layers that are consecutive in `order` into messages of at least `min_size`.

    Example:
        >>> group_layers_into_buckets(range(6), [1, 1, 30, 1, 10, 1], min_size=10)
        [[0, 1, 2], [3, 4, 5]]
    """
    buckets: Buckets = []
    bucket_size = 0
    for layer in order:
        if not buckets or bucket_size >= min_size:
            buckets.append([])
            bucket_size = 0
        buckets[-1].append(layer)
        bucket_size += sizes[layer]
    if len(buckets) > 1 and bucket_size < min_size:
        remainder = buckets.pop()
        buckets[-1].extend(remainder)
    return buckets


def even_schedule(num_layers: int, period: int) -> list[Buckets]:
    """Assign equally many layers to each of `period` steps for averaging, one all-reduce per layer."""
    schedule = []
    for step_layers in assign_layers_to_steps_evenly(num_layers, period):
        schedule.append([[layer] for layer in step_layers])
    return schedule


def search_schedule(
    ready: Sequence[float], sizes: Sequence[int], all_reduce_time: AllReduceTime, period: int, *, fill: bool
) -> list[Buckets]:
    """Merge layers into all-reduce messages and assign these to steps, so that workers wait the least.

    Small messages overlap better, and large ones save latency, so several sizes are tried. One candidate sends the
    entire model in one message, so the result never waits longer than local SGD.

    Args:
        ready: Time in seconds at which each layer can be sent, in any order.
        sizes: The size of each layer, in the unit that `all_reduce_time` takes.
        fill: Whether to apply `add_all_reduces_in_idle_time`.

    Returns:
        Layer indices by [step][message].
    """
    order = sorted(range(len(ready)), key=lambda layer: ready[layer])
    best: list[Buckets] = []
    best_wait = math.inf
    for max_messages in (math.inf, 128, 64, 32, 16, 8, 4, 2, 1):
        # The search treats each bucket as one layer.
        buckets = group_layers_into_buckets(order, sizes, sum(sizes) / max_messages)
        bucket_ready = [ready[bucket[-1]] for bucket in buckets]
        bucket_times = [all_reduce_time(sum(sizes[layer] for layer in bucket)) for bucket in buckets]
        schedule = search_layer_to_step_assignment(bucket_ready, bucket_times, period)

        wait = sum(exposed_all_reduce_time(indices, bucket_ready, bucket_times) for indices in schedule)
        if best and wait >= best_wait:
            continue
        if fill:
            schedule = add_all_reduces_in_idle_time(schedule, bucket_ready, bucket_times)
        best_wait = wait
        best = []
        for indices in schedule:
            best.append([buckets[index] for index in indices])
    return best
