"""Cost terms of strategies that step the optimizer bucket by bucket during the next forward pass."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.core.gradients.bucket_plan import group_consecutive_by_size
from geartrain.simulator.compute.models import optimizer_step_op_cost
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.terms import ComputeModel, Placement, Workload
from geartrain.simulator.workload.spec import UNUSED_PARAMS_LAYER


def bucket_parameters_by_module(workload: Workload, threshold: int | None, count: int | None) -> list[list[int]]:
    """Group consecutive modules into buckets, and return each bucket's indices into `workload.parameters`."""
    parameters = workload.parameters
    modules: list[list[int]] = []
    previous_module_name = None
    for index, parameter in enumerate(parameters):
        module_name = parameter.name.rpartition(".")[0]
        if module_name != previous_module_name:
            modules.append([])
        modules[-1].append(index)
        previous_module_name = module_name

    sizes = []
    for module in modules:
        sizes.append(sum(parameters[index].numel for index in module) * workload.element_size)
    kinds = [0] * len(sizes)  # All parameters of a workload have the same dtype.

    buckets = []
    for group in group_consecutive_by_size(sizes, kinds, threshold=threshold, count=count):
        bucket = []
        for module_index in group:
            bucket.extend(modules[module_index])
        buckets.append(bucket)
    return buckets


def layer_indices_by_bucket(workload: Workload, groups: Sequence[Sequence[int]]) -> list[list[int | None]]:
    """Return, for each gradient bucket, the index of the layer that uses each of its parameters, or None if unused."""
    layer_of: dict[int, int | None] = {}
    for layer_index, layer in enumerate(workload.layers):
        is_unused = layer.name == UNUSED_PARAMS_LAYER
        for parameter in layer.parameters:
            layer_of[parameter.index] = None if is_unused else layer_index

    layer_indices = []
    for group in groups:
        layer_indices.append([layer_of[workload.parameters[position].index] for position in group])
    return layer_indices


def bucket_optimizer_step_time(
    group: Sequence[int], workload: Workload, placement: Placement, compute_model: ComputeModel
) -> float:
    """Return the seconds of the optimizer step for one parameter bucket on the slowest worker."""
    numel = sum(workload.parameters[index].numel for index in group)
    update = optimizer_step_op_cost(workload, numel, len(group))
    return cost_terms.slowest_op_time(update, placement, compute_model)
