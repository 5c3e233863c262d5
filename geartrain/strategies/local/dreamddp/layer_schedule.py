"""Assigns layers to the steps of a DreamDDP period so that exposed communication is minimal.

Layers are numbered in the order in which backward reaches them. Layer l can be sent from `ready[l]` on, takes
`comm_times[l]`, and follows the previous layer. Workers wait for whatever is unfinished when backward ends, at
`ready[-1]`:

    end_l = max(end_{l-1}, ready_l) + comm_times_l        over the layers of one step
    wait  = max(0, end of its last layer - ready[-1])

Source of the search and of the filling: Tang and others, 2025, arXiv 2502.11058, and the authors' code.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

LayerSchedule = list[list[int]]
"""For each step of a period, the layers that are averaged in it, in sending order."""


def exposed_all_reduce_time(step_layers: Sequence[int], ready: Sequence[float], comm_times: Sequence[float]) -> float:
    """Return the seconds that a step waits after backward for the all-reduces of its layers."""
    end = ready[-1]
    if step_layers:
        end = 0.0
        for layer in step_layers:
            end = max(end, ready[layer]) + comm_times[layer]
    return max(0.0, end - ready[-1])


def assign_layers_to_steps_evenly(count: int, period: int) -> LayerSchedule:
    """Assign equally many consecutive layers to each of `period` steps, in which their weights are averaged.

    The last steps may get fewer layers or none.
    """
    size = -(-count // period)
    return [list(range(count))[step * size : (step + 1) * size] for step in range(period)]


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
    first_exposed = [_first_layer_not_overlapped(first, ready, comm_times) for first in range(len(ready))]
    rest = [exposed_all_reduce_time(range(first, count), ready, comm_times) for first in range(count)] + [0.0]
    after = [[count] * (count + 1)]  # [steps left - 1][first layer] -> the first one of the next step
    for _ in range(period - 1):
        min_seconds = [0.0] * (count + 1)
        ends = [count] * (count + 1)
        for first in range(count):
            layer, wait = first_exposed[first]
            min_seconds[first] = wait + rest[min(layer + 1, count)]
            ends[first] = min(layer + 1, count)
            if first < layer < count and rest[layer] < min_seconds[first]:
                min_seconds[first] = rest[layer]
                ends[first] = layer
        rest = min_seconds
        after.append(ends)
    schedule = []
    first = 0
    for ends in reversed(after):
        schedule.append(list(range(first, ends[first])))
        first = ends[first]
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
        first = step_layers[0] if step_layers else len(ready)
        limit = ready[step_layers[0]] if step_layers else ready[-1]
        end = 0.0
        num_extra = 0
        for layer in range(first):
            end = max(end, ready[layer]) + comm_times[layer]
            if end > limit:
                break
            num_extra = layer + 1
        filled.append([*range(num_extra), *step_layers])
    return filled


def group_layers_into_buckets(comm_times: Sequence[float], latency: float, min_seconds: float) -> LayerSchedule:
    """Group consecutive layers into messages that take at least `min_seconds`, excluding latency.

    Args:
        comm_times: Seconds to all-reduce each layer separately.
        latency: Seconds for a nearly empty message.

    Example:
        >>> group_layers_into_buckets([1.5, 1.5, 30, 1.5, 11, 1.5], latency=1, min_seconds=10)
        [[0, 1, 2], [3, 4, 5]]
    """
    groups: LayerSchedule = []
    size = 0.0
    for layer, seconds in enumerate(comm_times):
        if not groups or size >= min_seconds:
            groups.append([])
            size = 0.0
        groups[-1].append(layer)
        size += max(0.0, seconds - latency)
    if len(groups) > 1 and size < min_seconds:
        groups[-2:] = [groups[-2] + groups[-1]]
    return groups


def assign_buckets_to_steps(
    ready: Sequence[float], comm_times: Sequence[float], latency: float, period: int, *, fill: bool
) -> list[LayerSchedule]:
    """Merge layers into all-reduce messages and assign these to steps, so that workers wait the least.

    Several message sizes are tried. The result holds layer indices by [step][message].

    Small messages overlap better, and large ones save latency. One candidate sends the entire model in one message, so
    the result never waits longer than local SGD.

    Args:
        latency: Seconds for a nearly empty message.
        fill: Whether to apply `add_all_reduces_in_idle_time`.
    """
    best: tuple[float, list[LayerSchedule]] | None = None
    for min_seconds in (0.0, latency, 4 * latency, 16 * latency, 64 * latency, inf):
        groups = group_layers_into_buckets(comm_times, latency, min_seconds)
        ends = [ready[group[-1]] for group in groups]
        sizes = [latency + sum(max(0.0, comm_times[layer] - latency) for layer in group) for group in groups]
        schedule = search_layer_to_step_assignment(ends, sizes, period)
        wait = sum(exposed_all_reduce_time(step_layers, ends, sizes) for step_layers in schedule)
        if best is None or wait < best[0]:
            schedule = add_all_reduces_in_idle_time(schedule, ends, sizes) if fill else schedule
            best = wait, [[groups[number] for number in step_layers] for step_layers in schedule]
    assert best is not None, "some size was tried"
    return best[1]
