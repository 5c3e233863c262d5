"""Clusters: machines, devices and wires as plain values; their links and routes; who runs where."""

from geartrain.perf.cluster.events import Action, PlannedEvent, Recovery
from geartrain.perf.cluster.load import (
    Preset,
    dump_cluster,
    list_devices,
    list_presets,
    load_cluster,
    load_device,
    local_cluster,
    parse_cluster,
)
from geartrain.perf.cluster.measured import CollectiveTime, Measurements, PairTime, bus_factor, origin_of
from geartrain.perf.cluster.overrides import NodeOverride, Overrides, PairOverride, Straggler, WireOverride
from geartrain.perf.cluster.placement import Pace, Placement, ServicePlace
from geartrain.perf.cluster.spec import (
    Cluster,
    Collectives,
    Device,
    Host,
    Matrix,
    NodeGroup,
    Star,
    Switched,
    Transport,
    TwoLevel,
    Wire,
)
from geartrain.perf.cluster.topology import SWITCH, Link, Route, Topology, build

__all__ = [
    "Action",
    "Cluster",
    "CollectiveTime",
    "Collectives",
    "Device",
    "Host",
    "Link",
    "Matrix",
    "Measurements",
    "NodeGroup",
    "NodeOverride",
    "Overrides",
    "Pace",
    "PairOverride",
    "PairTime",
    "Placement",
    "PlannedEvent",
    "Preset",
    "Recovery",
    "Route",
    "SWITCH",
    "ServicePlace",
    "Star",
    "Straggler",
    "Switched",
    "Topology",
    "Transport",
    "TwoLevel",
    "Wire",
    "WireOverride",
    "build",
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
