"""Clusters and models as papers describe them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import tomlkit

from geartrain.core.splits import even_split_size
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.simulator.cluster import Cluster, load_cluster
from geartrain.simulator.cluster.files import parse_cluster
from geartrain.simulator.workload.spec import Layer, ParameterSpec, Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.local.local_sgd import LocalSGD


def changed_cluster(preset: str, **changes: Any) -> Cluster:
    """Return a preset with changes, which are written as in a cluster file.

    Tables are merged key by key, and lists item by item. So a device that is given as a table keeps those of the
    preset device's figures that the table leaves out.

    Example:
        >>> cluster = changed_cluster("ethernet-10g", nodes=[{"device": "gtx-1080ti"}])
        >>> cluster.nodes[0].device.name
        'GTX-1080Ti'
    """
    data = load_cluster(preset).model_dump(mode="json", exclude_none=True)
    return parse_cluster(tomlkit.dumps(_merge(data, changes)), f"cluster {preset!r} with changes")


def _merge(base: Any, changes: Any) -> Any:
    if isinstance(base, Mapping) and isinstance(changes, Mapping):
        if "kind" in changes and changes["kind"] != base.get("kind"):
            return changes  # another topology has other keys
        merged = dict(base)
        for key, value in changes.items():
            merged[key] = _merge(base.get(key), value)
        return merged
    if isinstance(base, list) and isinstance(changes, list):
        padded = base + [None] * len(changes)
        return [_merge(old, new) for old, new in zip(padded, changes, strict=False)]
    return changes


def uniform_workload(name: str, *, parameters: int, tensors: int = 1, forward_flop: float = 0.0) -> Workload:
    """Return a stand-in for a model of which only the totals are known: equal layers with one tensor each.

    Args:
        forward_flop: Operations for each sample. Backward takes twice as many.
    """
    layers = []
    for index in range(tensors):
        shape = (even_split_size(parameters, tensors, index),)
        layer = Layer(
            name=f"layer-{index}",
            parameters=(ParameterSpec(f"layer-{index}.weight", shape, index),),
            forward_flop=forward_flop / tensors,
            backward_flop=2 * forward_flop / tensors,
        )
        layers.append(layer)
    return Workload(name=name, source="the paper's totals", layers=tuple(layers))


def with_state_on_device(strategy: Strategy) -> Strategy:
    """Return the strategy without offloading, which is how the papers timed their methods and their baselines."""
    if isinstance(strategy, LocalSGD) or (isinstance(strategy, DDP) and strategy.may_offload):
        return replace_options(strategy, offload_state=False)
    return strategy
