"""Assigns layers to the steps of a DreamDDP period so that exposed communication is minimal.

Layers are numbered in the order in which backward reaches them. Layer l can be sent from `ready[l]` on, takes
`comm_times[l]`, and follows the previous layer. Workers wait for whatever is unfinished when backward ends, at
`ready[-1]`:

    end_l = max(end_{l-1}, ready_l) + comm_times_l        over the layers of one step
    wait  = max(0, end of its last layer - ready[-1])

Source of the search and of the filling: Tang and others, 2025, arXiv 2502.11058, and the authors' code.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

LayerSchedule = list[list[int]]
"""For each step of a period, the layers that are averaged in it, in sending order."""

Buckets = list[list[int]]
"""For each of several all-reduces, the layers that it averages."""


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


def group_layers_into_buckets(comm_times: Sequence[float], latency: float, min_seconds: float) -> Buckets:
    """Group consecutive layers into messages that take at least `min_seconds`, excluding latency.

    Args:
        comm_times: Seconds to all-reduce each layer separately.
        latency: Seconds for a nearly empty message.

    Example:
        >>> group_layers_into_buckets([1.5, 1.5, 30, 1.5, 11, 1.5], latency=1, min_seconds=10)
        [[0, 1, 2], [3, 4, 5]]
    """
    buckets: Buckets = []
    bucket_seconds = 0.0
    for layer, seconds in enumerate(comm_times):
        if not buckets or bucket_seconds >= min_seconds:
            buckets.append([])
            bucket_seconds = 0.0
        buckets[-1].append(layer)
        bucket_seconds += max(0.0, seconds - latency)
    if len(buckets) > 1 and bucket_seconds < min_seconds:
        remainder = buckets.pop()
        buckets[-1].extend(remainder)
    return buckets


def assign_buckets_to_steps(
    ready: Sequence[float], comm_times: Sequence[float], latency: float, period: int, *, fill: bool
) -> list[Buckets]:
    """Merge layers into all-reduce messages and assign these to steps, so that workers wait the least.

    Several message sizes are tried. The result holds layer indices by [step][message].

    Small messages overlap better, and large ones save latency. One candidate sends the entire model in one message, so
    the result never waits longer than local SGD.

    Args:
        latency: Seconds for a nearly empty message.
        fill: Whether to apply `add_all_reduces_in_idle_time`.
    """
    best: list[Buckets] = []
    best_wait = math.inf
    for min_seconds in (0.0, latency, 4 * latency, 16 * latency, 64 * latency, math.inf):
        # The search treats each bucket as one layer, which pays the latency only once.
        buckets = group_layers_into_buckets(comm_times, latency, min_seconds)
        bucket_ready = [ready[bucket[-1]] for bucket in buckets]
        bucket_times = []
        for bucket in buckets:
            bucket_times.append(latency + sum(max(0.0, comm_times[layer] - latency) for layer in bucket))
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


def even_schedule(num_layers: int, period: int) -> list[Buckets]:
    """Assign equally many layers to each of `period` steps for averaging, one all-reduce per layer."""
    schedule = []
    for step_layers in assign_layers_to_steps_evenly(num_layers, period):
        schedule.append([[layer] for layer in step_layers])
    return schedule


def search_schedule(
    ready: Sequence[float], comm_times: Sequence[float], latency: float, period: int, *, fill: bool
) -> list[Buckets]:
    """Apply `assign_buckets_to_steps` to layers that backward may reach in another order than they are numbered."""
    order = sorted(range(len(ready)), key=lambda layer: ready[layer])
    sorted_ready = [ready[layer] for layer in order]
    sorted_comm_times = [comm_times[layer] for layer in order]
    schedule = []
    for buckets in assign_buckets_to_steps(sorted_ready, sorted_comm_times, latency, period, fill=fill):
        renumbered = []
        for bucket in buckets:
            renumbered.append([order[position] for position in bucket])
        schedule.append(renumbered)
    return schedule
