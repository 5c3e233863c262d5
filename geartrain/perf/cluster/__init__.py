"""Cluster descriptions: nodes, devices, links, routes and the placement of ranks."""

from geartrain.perf.cluster.device import Device, load_device
from geartrain.perf.cluster.events import FaultAction, InjectedFault, Recovery
from geartrain.perf.cluster.load import (
    PresetSummary,
    dump_cluster,
    list_devices,
    list_presets,
    load_cluster,
    local_cluster,
    parse_cluster,
)
from geartrain.perf.cluster.measured import CollectiveTime, Measurements, PairTime, bus_factor, origin_of
from geartrain.perf.cluster.overrides import LinkOverride, NodeOverride, Overrides, PairOverride, Straggler
from geartrain.perf.cluster.placement import DeviceSpeed, Placement, ServicePlacement
from geartrain.perf.cluster.spec import (
    Cluster,
    CollectivesConfig,
    Host,
    LinkSpec,
    Matrix,
    NodeGroup,
    Star,
    Switched,
    Transport,
    TwoLevel,
)
from geartrain.perf.cluster.topology import SWITCH, Link, Route, Topology, build_topology

__all__ = [
    "FaultAction",
    "Cluster",
    "CollectiveTime",
    "CollectivesConfig",
    "Device",
    "Host",
    "Link",
    "Matrix",
    "Measurements",
    "NodeGroup",
    "NodeOverride",
    "Overrides",
    "DeviceSpeed",
    "PairOverride",
    "PairTime",
    "Placement",
    "InjectedFault",
    "PresetSummary",
    "Recovery",
    "Route",
    "SWITCH",
    "ServicePlacement",
    "Star",
    "Straggler",
    "Switched",
    "Topology",
    "Transport",
    "TwoLevel",
    "LinkSpec",
    "LinkOverride",
    "build_topology",
    "bus_factor",
    "dump_cluster",
    "list_devices",
    "list_presets",
    "load_cluster",
    "load_device",
    "local_cluster",
    "origin_of",
    "parse_cluster",
]
