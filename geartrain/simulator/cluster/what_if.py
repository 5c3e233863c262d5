"""Copies a cluster with one hardware parameter changed, for what-if analysis.

    links.bandwidth, links.latency              all inter-node links
    intra_node.bandwidth, intra_node.latency    links between the devices of a node
    server.bandwidth                            the link of an elastic job's server
    device.flops                                factor on every device's FLOP/s, for all dtypes
    device.memory_bandwidth, device.memory, device.launch_overhead

Overrides of individual nodes and links are left unchanged, except by `with_scaled_links`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from geartrain.common.errors import ClusterError
from geartrain.simulator.cluster.fields import FrozenSpec
from geartrain.simulator.cluster.spec import Cluster, Matrix

ClusterSetter = Callable[[Cluster, float], Cluster]


def with_cluster_value(cluster: Cluster, key: str, value: float) -> Cluster:
    """Return a copy of `cluster` with a key of `CLUSTER_SETTERS` set to `value`, in SI units.

    Raises:
        ClusterError: If the cluster has no such link.
    """
    return CLUSTER_SETTERS[key](cluster, value)


def with_node_bandwidth(cluster: Cluster, bandwidth: float) -> Cluster:
    """Return `cluster` with `bandwidth` bytes per second between nodes. The NICs of a node share it."""
    topology = cluster.topology
    num_nics = 1 if isinstance(topology, Matrix) else topology.nics or 1
    return with_cluster_value(cluster, "links.bandwidth", bandwidth / num_nics)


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


def _set_server_bandwidth(cluster: Cluster, value: float) -> Cluster:
    if cluster.server_link is None:
        raise ClusterError(f"server.bandwidth: cluster {cluster.name!r} has no server")
    return _with_topology_fields(cluster, server=cluster.server_link.model_copy(update={"bandwidth": value}))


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
    "server.bandwidth": _set_server_bandwidth,
    "device.flops": partial(_set_device_field, "flops"),
    "device.memory_bandwidth": partial(_set_device_field, "memory_bandwidth"),
    "device.memory": partial(_set_device_field, "memory"),
    "device.launch_overhead": partial(_set_device_field, "launch_overhead"),
}
"""Maps a hardware parameter, such as "links.bandwidth", to a function that sets it throughout a cluster."""
