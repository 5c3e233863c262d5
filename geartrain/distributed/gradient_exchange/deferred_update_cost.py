"""Cost terms of strategies that step the optimizer bucket by bucket during the next forward pass."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ComputeModel, Placement, Workload
from geartrain.perf.compute.models import optimizer_step_op_cost
from geartrain.perf.workload.spec import UNUSED_PARAMS_LAYER
from geartrain.training.user_loop.parameter_order import group_consecutive_by_size


def bucket_parameters_by_module(workload: Workload, threshold: int | None, count: int | None) -> list[list[int]]:
    """Group consecutive modules into buckets, and return each bucket's indices into `workload.parameters`."""
    parameters = workload.parameters
    modules = list[list[int]]()
    for index, parameter in enumerate(parameters):
        owner = parameter.name.rpartition(".")[0]
        if not modules or owner != parameters[modules[-1][0]].name.rpartition(".")[0]:
            modules.append([])
        modules[-1].append(index)
    sizes = [sum(parameters[index].numel for index in module) * workload.element_size for module in modules]
    groups = group_consecutive_by_size(sizes, [0] * len(sizes), threshold=threshold, count=count)
    return [[index for module in group for index in modules[module]] for group in groups]


def layer_indices_by_bucket(workload: Workload, groups: Sequence[Sequence[int]]) -> list[list[int | None]]:
    """Return, for each gradient bucket, the index of the layer that uses each of its parameters."""
    used: dict[int, int | None] = {}
    for number, layer in enumerate(workload.layers):
        used.update({p.index: None if layer.name == UNUSED_PARAMS_LAYER else number for p in layer.parameters})
    return [[used[workload.parameters[position].index] for position in group] for group in groups]


def bucket_optimizer_step_time(
    group: Sequence[int], workload: Workload, placement: Placement, compute_model: ComputeModel
) -> float:
    """Return the seconds of the optimizer step for one parameter bucket on the slowest worker."""
    update = optimizer_step_op_cost(workload, sum(workload.parameters[i].numel for i in group), len(group))
    return cost_terms.slowest_op_time(update, placement, compute_model)
