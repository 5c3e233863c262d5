"""The closed forms of DeAR: when each half of each all-reduce starts and ends.

    start RS(g)   = max(r_g, end RS(g+1))             start AG(1)    = max(end of backward, end RS(1))
    begin of g    = max(end of g-1, end AG(g))        start AG(g+1)  = begin of g
    T             = max(end of backward, end RS(1)) - start AG(1) of the step before

g a group of modules in forward order, r_g when its gradients are there; an update precedes the forward of its group.

Source: derived from the authors' code of Zhang et al., 2023, arXiv 2302.12445.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.distributed.cost_terms import Workload, one_after_another
from geartrain.perf.workload.spec import UNUSED
from geartrain.training.attach.forward_order import group_neighbours


@dataclass(frozen=True)
class Timeline:
    """One step in the middle of a run.

    Attributes:
        seconds: of the step.
        exposed: of them the worker stood still for.
    """

    seconds: float
    exposed: float


@dataclass(frozen=True, kw_only=True)
class Groups:
    """Groups of parameters in forward order, in seconds.

    Attributes:
        layers: of each group, the layers that use its parameters; None for a parameter that no layer uses.
        scatter, gather, update: what the halves and the update of each group take.
    """

    layers: Sequence[Sequence[int | None]]
    scatter: Sequence[float]
    gather: Sequence[float]
    update: Sequence[float]


def timeline(forward: Sequence[float], backward: Sequence[float], groups: Groups) -> Timeline:
    """The rule at the top of this module.

    Args:
        forward, backward: seconds of each layer, both in forward order.
    """
    now, stood = _through_forward(forward, groups)
    arrived = [0.0] * len(backward)
    for layer in reversed(range(len(backward))):
        now += backward[layer]
        arrived[layer] = now
    ready = [max(now if layer is None else arrived[layer] for layer in layers) for layers in groups.layers]
    end = max(now, one_after_another(ready[::-1], groups.scatter[::-1]))
    return Timeline(end, stood + end - now)


def _through_forward(forward: Sequence[float], groups: Groups) -> tuple[float, float]:
    """The end of forward, from the start of AG(1), and how much of it was standing still."""
    needed = [-1] * len(forward)
    for group, layers in enumerate(groups.layers):
        for layer in layers:
            if layer is not None:
                needed[layer] = group
    now, stood, pending, gathered = 0.0, 0.0, 0, groups.gather[0]
    for last, seconds in [*zip(needed, forward, strict=True), (len(groups.layers) - 1, 0.0)]:
        while pending <= last:
            stood += max(0.0, gathered - now)
            now = max(now, gathered)
            if pending + 1 < len(groups.layers):
                gathered = now + groups.gather[pending + 1]
            now += groups.update[pending]
            pending += 1
        now += seconds
    return now, stood


def module_groups(workload: Workload, threshold: int | None, count: int | None) -> list[list[int]]:
    """Positions in `workload.parameters` of each group, see `group_neighbours`."""
    parameters, modules = workload.parameters, list[list[int]]()
    for index, parameter in enumerate(parameters):
        owner = parameter.name.rpartition(".")[0]
        if not modules or owner != parameters[modules[-1][0]].name.rpartition(".")[0]:
            modules.append([])
        modules[-1].append(index)
    sizes = [sum(parameters[index].numel for index in module) * workload.element_size for module in modules]
    groups = group_neighbours(sizes, [0] * len(sizes), threshold=threshold, count=count)
    return [[index for module in group for index in modules[module]] for group in groups]


def layers_of(workload: Workload, groups: Sequence[Sequence[int]]) -> list[list[int | None]]:
    """The layer that uses each parameter of each group."""
    used: dict[int, int | None] = {}
    for number, layer in enumerate(workload.layers):
        used.update({p.index: None if layer.name == UNUSED else number for p in layer.parameters})
    return [[used[workload.parameters[position].index] for position in group] for group in groups]
