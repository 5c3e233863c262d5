"""Copy a cluster with one hardware parameter changed, for sweeps and what-if analysis.

    links.bandwidth, links.latency              all inter-node links
    intra_node.bandwidth, intra_node.latency    links between the devices of a node
    device.flops                                factor on every device's FLOP/s, for all dtypes
    device.memory_bandwidth, device.memory, device.launch_overhead
    core.oversubscription                       for a two-level network
    topology.link.bandwidth, ...                any other path in a cluster file, as in its `origins`

Overrides of individual nodes and links are left unchanged, except by `with_scaled_links`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from pydantic import ValidationError

from geartrain.common.errors import ClusterError, closest_name
from geartrain.simulator.cluster.fields import FrozenSpec
from geartrain.simulator.cluster.spec import Cluster, Matrix, TwoLevelTopology

ClusterSetter = Callable[[Cluster, float], Cluster]


def with_cluster_value(cluster: Cluster, key: str, value: float | str) -> Cluster:
    """Return a copy of `cluster` with `key` set to `value`.

    Args:
        key: A key of `CLUSTER_SETTERS`, or a path such as "topology.link.bandwidth" or "nodes[0].device.memory".
        value: A number in SI units, or a string if the field accepts one.

    Raises:
        ClusterError: If the key does not exist or the value is invalid.
    """
    if key not in CLUSTER_SETTERS:
        return _set_cluster_field(cluster, key, value)
    if isinstance(value, str):
        raise ClusterError(f"{key} must be a number, not {value!r}")
    if value < 0 or (value == 0 and key not in _KEYS_ALLOWING_ZERO):
        raise ClusterError(f"{key} cannot be {value:g}; give a number above zero")
    return CLUSTER_SETTERS[key](cluster, value)


def with_scaled_links(cluster: Cluster, key: str, factor: float) -> Cluster:
    """Return `cluster` with a key such as "links.bandwidth" or "intra_node.latency" multiplied on every such link.

    This includes overridden links and that of an elastic job's server, since the slowest link often sets the time.
    """
    section, _, name = key.partition(".")
    topology = cluster.topology

    def scale(link: FrozenSpec | None) -> FrozenSpec | None:
        if link is None or getattr(link, name) is None:
            return link
        return link.model_copy(update={name: factor * getattr(link, name)})

    if section == "intra_node":
        return _with_topology_fields(cluster, intra_node=scale(topology.intra_node))
    if isinstance(topology, Matrix):
        rows = []
        for row in getattr(topology, name):
            rows.append(tuple(None if cell is None else factor * cell for cell in row))
        cluster = _with_topology_fields(cluster, **{name: tuple(rows)})
    else:
        cluster = _with_topology_fields(cluster, link=scale(topology.link))
    if cluster.server_link is not None:
        cluster = _with_topology_fields(cluster, server=scale(cluster.server_link))
    links = tuple(scale(override) for override in cluster.overrides.links)
    pairs = tuple(scale(override) for override in cluster.overrides.pairs)
    overrides = cluster.overrides.model_copy(update={"links": links, "pairs": pairs})
    return cluster.model_copy(update={"overrides": overrides})


def with_unlimited_nodes(cluster: Cluster) -> Cluster:
    """Return `cluster` resized to the number of nodes that a run needs, using its last node type."""
    *others, last = cluster.nodes
    return cluster.model_copy(update={"nodes": (*others, last.model_copy(update={"count": "any"}))})


def _set_link_field(name: str, cluster: Cluster, value: float) -> Cluster:
    topology = cluster.topology
    if not isinstance(topology, Matrix):
        return _with_topology_fields(cluster, link=topology.link.model_copy(update={name: value}))
    rows = []
    for row in getattr(topology, name):
        rows.append(tuple(None if cell is None else value for cell in row))
    return _with_topology_fields(cluster, **{name: tuple(rows)})


def _set_intra_node_field(name: str, cluster: Cluster, value: float) -> Cluster:
    intra_node = cluster.topology.intra_node
    if intra_node is None:
        raise ClusterError(f"intra_node.{name}: the nodes of cluster {cluster.name!r} have no intra-node links")
    return _with_topology_fields(cluster, intra_node=intra_node.model_copy(update={name: value}))


def _set_oversubscription(cluster: Cluster, value: float) -> Cluster:
    topology = cluster.topology
    if not isinstance(topology, TwoLevelTopology) or topology.nodes_per_switch is None:
        raise ClusterError(
            f"core.oversubscription: cluster {cluster.name!r} has no core switch; use a two_level topology"
        )
    if value < 1:
        raise ClusterError(f"core.oversubscription: {value:g} is below 1, the value of a non-blocking network")
    return _with_topology_fields(cluster, oversubscription=value)


def _with_topology_fields(cluster: Cluster, **update: Any) -> Cluster:
    return cluster.model_copy(update={"topology": cluster.topology.model_copy(update=update)})


def _set_device_field(name: str, cluster: Cluster, value: float) -> Cluster:
    groups = []
    for group in cluster.nodes:
        new_value: object = value
        if name == "flops":  # a device has a peak for each dtype, so the value is a factor on all of them
            new_value = {dtype: peak * value for dtype, peak in group.device.flops.items()}
        elif name == "memory":
            new_value = int(value)
        device = group.device.model_copy(update={name: new_value})
        groups.append(group.model_copy(update={"device": device}))
    return cluster.model_copy(update={"nodes": tuple(groups)})


CLUSTER_SETTERS: Mapping[str, ClusterSetter] = {
    "links.bandwidth": partial(_set_link_field, "bandwidth"),
    "links.latency": partial(_set_link_field, "latency"),
    "intra_node.bandwidth": partial(_set_intra_node_field, "bandwidth"),
    "intra_node.latency": partial(_set_intra_node_field, "latency"),
    "device.flops": partial(_set_device_field, "flops"),
    "device.memory_bandwidth": partial(_set_device_field, "memory_bandwidth"),
    "device.memory": partial(_set_device_field, "memory"),
    "device.launch_overhead": partial(_set_device_field, "launch_overhead"),
    "core.oversubscription": _set_oversubscription,
}
"""Maps a hardware parameter, such as "links.bandwidth", to a function that sets it throughout a cluster."""

_KEYS_ALLOWING_ZERO = ("links.latency", "intra_node.latency", "device.launch_overhead")


def get_cluster_value(cluster: Cluster, key: str) -> float | None:
    """Return a hardware parameter, such as "links.bandwidth", of the cluster's first node or link.

    Returns 1 for "device.flops", which is a multiplier, and None if the cluster has no such field.
    """
    topology = cluster.topology
    device = cluster.nodes[0].device
    section, _, name = key.partition(".")
    if section == "links":
        if isinstance(topology, Matrix):
            for row in getattr(topology, name):
                for cell in row:
                    if cell is not None:
                        return float(cell)
            return None
        return float(getattr(topology.link, name))
    if section == "intra_node":
        return None if topology.intra_node is None else float(getattr(topology.intra_node, name))
    if section == "core":
        if isinstance(topology, TwoLevelTopology) and topology.nodes_per_switch:
            return topology.oversubscription
        return None
    return 1.0 if name == "flops" else float(getattr(device, name))


def _set_cluster_field(cluster: Cluster, key: str, value: float | str) -> Cluster:
    data = cluster.model_dump(exclude_none=True)
    known = [*CLUSTER_SETTERS, *nested_key_paths(data)]
    segments = list(_split_key_path(key))
    parent: Any = data
    try:
        for segment in segments[:-1]:
            parent = parent[segment]
        parent[segments[-1]]  # only existing fields can be changed
    except (KeyError, IndexError, TypeError):
        suggestion = closest_name(key, known)
        if suggestion:
            hint = f"; did you mean {suggestion!r}?"
        else:
            hint = f"; known are {', '.join(CLUSTER_SETTERS)} and the keys of its file"
        raise ClusterError(f"cluster {cluster.name!r} has no key {key!r}{hint}") from None
    if isinstance(parent, tuple):
        raise ClusterError(
            f"{key!r} is one of a list of numbers; give links.bandwidth or links.latency for all of them"
        )
    parent[segments[-1]] = value
    try:
        updated = type(cluster).model_validate(data)
    except ValidationError as error:
        raise ClusterError(f"{key} = {value}: {error.errors()[0]['msg']}") from error
    return updated


def nested_key_paths(data: Any, prefix: str = "") -> Iterator[str]:
    """Yield every key path in `data`, e.g. `nodes[0].device.flops.fp32`, including tables and lists."""
    if prefix:
        yield prefix
    if isinstance(data, Mapping):
        for key, value in data.items():
            yield from nested_key_paths(value, f"{prefix}.{key}" if prefix else str(key))
    elif isinstance(data, list | tuple):
        for index, value in enumerate(data):
            yield from nested_key_paths(value, f"{prefix}[{index}]")


def _split_key_path(key: str) -> Iterator[str | int]:
    """Split a path such as "nodes[0].device" into "nodes", 0, "device"."""
    for name, index in re.findall(r"([^.\[\]]+)|\[(\d+)\]", key):
        yield int(index) if index else name
