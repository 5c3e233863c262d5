"""Reads the hardware parameters that `with_cluster_value` sets."""

from geartrain.simulator.cluster import Matrix


def get_cluster_value(cluster, key):
    """Return a parameter, such as "links.bandwidth", of the first node or link. "device.flops" is a factor, so 1."""
    topology = cluster.topology
    section, _, name = key.partition(".")
    if section == "device":
        return 1.0 if name == "flops" else getattr(cluster.nodes[0].device, name)
    if section == "links" and isinstance(topology, Matrix):
        return next(cell for row in getattr(topology, name) for cell in row if cell is not None)
    link = {"links": topology.link, "intra_node": topology.intra_node, "server": cluster.server_link}[section]
    return getattr(link, name)
