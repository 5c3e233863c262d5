"""Cluster descriptions: nodes, devices, links, routes and the placement of ranks."""

from geartrain.core.services import SWITCH_NODE_INDEX, ServicePlacement
from geartrain.simulator.cluster.device import Device, load_device, resolve_gpu_name
from geartrain.simulator.cluster.files import (
    PresetSummary,
    dump_cluster,
    list_devices,
    list_presets,
    load_cluster,
    local_cluster,
    parse_cluster,
)
from geartrain.simulator.cluster.gpu_servers import typical_cluster
from geartrain.simulator.cluster.injected_faults import FaultAction, InjectedFault, RecoveryTimes
from geartrain.simulator.cluster.overrides import LinkOverride, NodeOverride, Overrides, PairOverride, Straggler
from geartrain.simulator.cluster.placement import DeviceSpeed, Placement
from geartrain.simulator.cluster.spec import (
    Cluster,
    CollectivesConfig,
    Host,
    LinkSpec,
    Matrix,
    NodeGroup,
    Star,
    SwitchedTopology,
    Transport,
    TwoLevelTopology,
)
from geartrain.simulator.cluster.topology import Link, Route, Topology, build_topology

__all__ = [
    "FaultAction",
    "Cluster",
    "CollectivesConfig",
    "Device",
    "Host",
    "Link",
    "Matrix",
    "NodeGroup",
    "NodeOverride",
    "Overrides",
    "DeviceSpeed",
    "PairOverride",
    "Placement",
    "InjectedFault",
    "PresetSummary",
    "RecoveryTimes",
    "Route",
    "SWITCH_NODE_INDEX",
    "ServicePlacement",
    "Star",
    "Straggler",
    "SwitchedTopology",
    "Topology",
    "Transport",
    "TwoLevelTopology",
    "LinkSpec",
    "LinkOverride",
    "build_topology",
    "dump_cluster",
    "list_devices",
    "list_presets",
    "load_cluster",
    "load_device",
    "local_cluster",
    "parse_cluster",
    "resolve_gpu_name",
    "typical_cluster",
]
