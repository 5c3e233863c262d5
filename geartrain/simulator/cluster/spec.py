"""Immutable descriptions of a cluster's nodes, devices, links and topology.

They are loaded from TOML (`files.py`) or built in Python. A quantity is a string with a unit. Python, but not a file,
also accepts a number in SI units (seconds, bytes, bytes per second, FLOP per second).

    Cluster
    ├── nodes: NodeGroup ...      `count` identical nodes, each with `devices_per_node` identical devices
    ├── topology                  Star | TwoLevelTopology | Matrix: inter-node and intra-node links
    └── overrides                 exceptions for individual nodes, links and pairs
"""

import re
import sys
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Literal, Self

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    SerializerFunctionWrapHandler,
    ValidationInfo,
    field_validator,
    model_serializer,
    model_validator,
)

from geartrain.common.errors import ClusterError, UnknownNameError
from geartrain.simulator.cluster.device import Device, load_device
from geartrain.simulator.cluster.fault_targets import fault_target_errors
from geartrain.simulator.cluster.fields import (
    ZERO_BANDWIDTH_REASON,
    ArrivalRate,
    BandwidthMatrixCell,
    DurationSeconds,
    FrozenSpec,
    IdentifierStr,
    LatencyMatrixCell,
    LinkBandwidth,
    MeasuredGpu,
    MemoryBandwidth,
    NodeCount,
    NonEmptyStr,
    PacketHeaderBytes,
    PositiveCount,
    SizeInBytes,
    Watts,
    validate_not_empty,
)
from geartrain.simulator.cluster.injected_faults import InjectedFault, RecoveryTimes
from geartrain.simulator.cluster.overrides import Overrides

_MAX_MATRIX_NODES = 512
"""Most nodes to which a table of links between node groups is expanded, which takes quadratic time."""


def _resolve_device(value: Any) -> Any:
    """Load the device if `value` is a preset name or a path."""
    if not isinstance(value, str):
        return value

    try:
        return load_device(value)
    except (ClusterError, UnknownNameError) as error:
        raise ValueError(str(error).replace("\n  known:", "; known:")) from error


class Host(FrozenSpec):
    """The CPUs and memory of a node, which its devices share for offloading and for loading graph data.

    Args:
        memory: Capacity. If omitted, everything is assumed to fit.
        link_bandwidth: Host-device copy bandwidth of one device. If omitted, devices compute in host memory, as CPUs
            do.
        total_link_bandwidth: Limit on the sum of all devices' copy bandwidths, as when they share PCIe lanes.
        cores: Number of CPU cores. If omitted, each worker has its own.
        optimizer_bandwidth: Total memory bandwidth of the CPUs during an optimizer step, or while gathering node
            features. The default was measured on one machine; see `geartrain.simulator.compute.host_work`.
        storage_bandwidth: Rate at which one rank reads or writes optimizer state on disk. Default: 1 GB/s.
        source: Source of the figures.
    """

    memory: SizeInBytes | None = None
    link_bandwidth: MemoryBandwidth | None = None
    total_link_bandwidth: MemoryBandwidth | None = None
    cores: PositiveCount | None = None
    optimizer_bandwidth: MemoryBandwidth | None = None
    storage_bandwidth: MemoryBandwidth | None = None
    source: NonEmptyStr


class NodeGroup(FrozenSpec):
    """A group of identical nodes, named "<name>-0", "<name>-1" and so on.

    Args:
        count: Number of nodes, or "any" for as many as a run needs.
        host: CPUs and host memory. See `geartrain.simulator.compute.host_work` for the defaults.
        device, devices_per_node: Devices of each node. A string names a preset ("h100-sxm5") or a TOML file.
        power: Power draw of a node without its devices. If omitted, step energy counts devices only.
    """

    name: IdentifierStr = "node"
    count: NodeCount
    device: Annotated[Device, BeforeValidator(_resolve_device)]
    devices_per_node: PositiveCount = 1
    host: Host | None = None
    power: Watts | None = None


class Transport(FrozenSpec):
    """The transport protocol of a link, such as RDMA or TCP, and its overheads.

    A message costs `message_overhead` at each end in addition to the route's latency, and delays the next message to
    the same receiver by that much.

    Args:
        name: Protocol name, e.g. "RDMA" or "TCP".
        efficiency: Achieved fraction of the link's payload bandwidth, in (0, 1].
        message_overhead: Fixed time to send a message, and again to receive it.
        source: Source of the figures.
    """

    name: NonEmptyStr
    efficiency: Annotated[float, Field(gt=0, le=1)] = 1.0
    message_overhead: DurationSeconds = 0.0
    source: NonEmptyStr


class LinkSpec(FrozenSpec):
    """A full-duplex link with the same bandwidth in each direction.

        goodput = bandwidth * (mtu - header) / (mtu + framing)        with an MTU
        goodput = bandwidth                                           without one: an ideal link

    Goodput is further multiplied by the efficiency of the transport, if any.

    Args:
        bandwidth: Raw bandwidth.
        latency: One-way, end-to-end latency that the link adds to a route that enters and leaves it.
        mtu: Largest packet, e.g. "1500 B" or "9000 B". Without it, the textbook cost formulas hold exactly.
        header: Overhead per packet within the MTU. Defaults to 52 B: IPv4 20, TCP 20, TCP timestamps 12.
        framing: Overhead per packet outside the MTU. Defaults to Ethernet's 38 B: preamble 8, header 14, checksum 4,
            gap 12.
        transport: Protocol overheads. Defaults to none.
    """

    bandwidth: LinkBandwidth
    latency: DurationSeconds
    mtu: SizeInBytes | None = None
    header: PacketHeaderBytes = 52
    framing: PacketHeaderBytes = 38
    transport: Transport | None = None

    @model_validator(mode="after")
    def _check_mtu(self) -> Self:
        if self.mtu is None and self.model_fields_set & {"header", "framing"}:
            raise ValueError("`header` and `framing` have no effect without `mtu`; add `mtu` or remove them")
        if self.mtu is not None and self.header >= self.mtu:
            raise ValueError(f"a header of {self.header} B leaves no payload in an mtu of {self.mtu} B")
        return self

    @model_serializer(mode="wrap")
    def _serialize_used_fields(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        data: dict[str, Any] = handler(self)
        unused = () if self.mtu is not None else ("mtu", "header", "framing")
        return {key: value for key, value in data.items() if key not in unused}

    @property
    def efficiency(self) -> float:
        """The fraction of the raw bandwidth that carries payload, in (0, 1]."""
        payload = 1.0 if self.mtu is None else (self.mtu - self.header) / (self.mtu + self.framing)
        return payload if self.transport is None else payload * self.transport.efficiency

    @property
    def message_overhead(self) -> float:
        """The fixed overhead in seconds of sending a message over this link, paid again to receive it."""
        return 0.0 if self.transport is None else self.transport.message_overhead

    @property
    def goodput(self) -> float:
        """Payload bytes per second each way."""
        return self.bandwidth * self.efficiency


class SwitchedTopology(FrozenSpec):
    """Base class for topologies with switches.

    Args:
        link: Link from a node to its switch.
        link_per: "node" if a node's devices share its links, or "device" if each has its own.
        nics: NICs per node, each with one such link. Defaults to one. With k NICs, device d of n uses the nearest, NIC
            `d * k // n`.
        intra_node: Link from each device to an ideal switch inside its node.
        intra_node_pair_bandwidth: Bandwidth between two devices of a node that has direct links instead of a switch.
            Defaults to a device's full intra-node bandwidth.
    """

    kind: str
    link: LinkSpec
    link_per: Literal["node", "device"] = "node"
    nics: PositiveCount | None = None
    intra_node: LinkSpec | None = None
    intra_node_pair_bandwidth: LinkBandwidth | None = None

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if self.nics is not None and self.link_per == "device":
            raise ValueError(
                '`nics` and `link_per = "device"` both set the number of links per node; '
                "use `nics` if collectives use all links of a node, or `link_per` if each device uses only its own"
            )
        if self.intra_node_pair_bandwidth is not None and self.intra_node is None:
            raise ValueError(
                "`intra_node_pair_bandwidth` needs `intra_node`, the link that joins a device to all others of its node"
            )
        return self


class Star(SwitchedTopology):
    """A topology that connects every node to one non-blocking, zero-latency switch.

    The latency between two nodes equals that of the link: half on the uplink and half on the downlink.

    Args:
        server: The link of an elastic job's server. All traffic between nodes crosses it, once in each direction.
    """

    kind: Literal["star"] = "star"
    server: LinkSpec | None = None


class TwoLevelTopology(SwitchedTopology):
    """A topology of leaf switches connected by one ideal core switch.

        leaf uplink capacity per direction = nodes_per_switch * (links per node) * goodput / oversubscription

    Args:
        nodes_per_switch: Nodes per leaf, filled in order. If omitted, one leaf serves all nodes, as in a star.
        oversubscription: 1 (the default) is non-blocking; with 4, the uplink carries a quarter of the nodes' bandwidth.
        core_latency: Extra one-way latency of a route between leaves. Defaults to 0 s.
    """

    kind: Literal["two_level"] = "two_level"
    nodes_per_switch: PositiveCount | None = None
    oversubscription: Annotated[float, Field(ge=1)] = 1.0
    core_latency: DurationSeconds = 0.0

    @model_validator(mode="after")
    def _check_core_switch_options(self) -> Self:
        if self.nodes_per_switch is None and (self.oversubscription != 1 or self.core_latency != 0):
            raise ValueError(
                "`oversubscription` and `core_latency` need `nodes_per_switch`: a single leaf switch has no uplink"
            )
        return self


class Matrix(FrozenSpec):
    """A wide-area topology with a link for every ordered pair of nodes. A node may stand for a data center.

    Entry `[i][j]` of each table describes the link from node i to node j, with "-" on the diagonal. Bandwidths count
    payload only. In a cluster file, `rows = "groups"` gives one row per node group instead, with the links inside a
    group on the diagonal.

    The links of a node share its bandwidth, which in each direction is that of its fastest link.
    """

    kind: Literal["matrix"] = "matrix"
    bandwidth: tuple[tuple[BandwidthMatrixCell, ...], ...]
    latency: tuple[tuple[LatencyMatrixCell, ...], ...]
    intra_node: LinkSpec | None = None

    @model_validator(mode="after")
    def _check_square(self) -> Self:
        size = len(self.bandwidth)
        problems = []
        for key, table in (("bandwidth", self.bandwidth), ("latency", self.latency)):
            if len(table) != size or any(len(row) != size for row in table):
                shape = f"{len(table)} rows of {', '.join(str(len(row)) for row in table)}"
                problems.append(f"`{key}` must be square and as large as `bandwidth` ({size}); it has {shape}")
                continue
            cells = ((i, j) for i in range(size) for j in range(size) if (table[i][j] is None) != (i == j))
            for i, j in cells:
                means = 'on the diagonal (a node to itself); write "-"' if i == j else ZERO_BANDWIDTH_REASON
                problems.append(f"{key}[{i}][{j}] is {means}")
        if problems:
            raise ValueError("\n".join(problems))
        return self


TopologySpec = Annotated[Star | TwoLevelTopology | Matrix, Field(discriminator="kind")]


class CollectivesConfig(FrozenSpec):
    """The algorithms and overheads of the cluster's collective communication library.

    Algorithm names come from `geartrain.simulator.network.collectives`, which by default selects by size, and from
    `geartrain.simulator.network.nccl_channels` ("double_tree", "rings"), the default for nodes with several NICs.

    Args:
        intra_node_profile: GPU whose measured NCCL efficiency times the collectives inside a node, except those with a
            configured algorithm; see `geartrain.simulator.cluster.nccl_efficiency`.
        launch_overhead: Fixed software overhead per collective. Defaults to 0 s.
        step_overhead: Software overhead per step of inter-node "rings", on top of the message time. Defaults to 0 s.
        segment_size: Maximum message size when a channel splits its data. Defaults to 4 MiB.
        staging_copy: Whether gathers and reduce-scatters copy the full tensor, as Gloo's do. Memory estimates for
            sharded training include this copy. Defaults to false.
        source: Source of the figures.
    """

    all_reduce: Literal["ring", "halving_doubling", "recursive_doubling", "tree", "double_tree", "rings"] | None = None
    reduce_scatter: Literal["ring", "rings"] | None = None
    all_gather: Literal["ring", "rings"] | None = None
    broadcast: Literal["tree", "pipeline", "linear", "rings"] | None = None
    reduce: Literal["tree", "pipeline", "linear", "rings"] | None = None
    gather: Literal["linear", "tree"] | None = None
    scatter: Literal["linear", "tree"] | None = None
    all_to_all: Literal["pairwise", "linear"] | None = None
    intra_node_profile: MeasuredGpu | None = None
    launch_overhead: DurationSeconds | None = None
    step_overhead: DurationSeconds | None = None
    segment_size: SizeInBytes | None = None
    staging_copy: bool | None = None
    source: NonEmptyStr | None = None

    def algorithm(self, kind: str) -> str | None:
        """Return the algorithm configured for a collective type, or None to select by size."""
        chosen: str | None = getattr(self, kind, None)
        return chosen


class Cluster(FrozenSpec):
    """A set of nodes and the network that connects them.

    Args:
        name: Name made of letters, digits, `_`, `.` and `-`.
        summary: One-line description for listings.
        source: Source of the figures.
        nodes: Node groups. Nodes are numbered from 0 across groups. Only the last group may have count "any".
        topology: Network topology.
        collectives: Algorithms and overheads of the communication library.
        overrides: Exceptions for individual nodes and links.
        arrival_rate: Total samples per second that reach the cluster, for streaming strategies.
        events: Faults injected during a run.
        recovery: Times to recover from a node failure.
        event_time_scale: Seconds of `events` and `recovery` per second of the run, so that a short run can model a long
            one.
        batch_split: Batch split across workers: "equal", or "speed" for proportional to device speed.
    """

    name: IdentifierStr
    summary: str = ""
    source: NonEmptyStr
    nodes: Annotated[tuple[NodeGroup, ...], AfterValidator(validate_not_empty)]
    topology: TopologySpec
    collectives: CollectivesConfig = CollectivesConfig()
    overrides: Overrides = Overrides()
    arrival_rate: ArrivalRate | None = None
    events: tuple[InjectedFault, ...] = ()
    recovery: RecoveryTimes = RecoveryTimes()
    event_time_scale: Annotated[float, Field(gt=0)] = 1.0
    batch_split: Literal["equal", "speed"] = "equal"

    def __hash__(self) -> int:
        return hash((self.name, self.source, self.nodes, self.topology, self.collectives, self.overrides))

    @field_validator("topology", mode="before")
    @classmethod
    def _expand_matrix_of_node_groups(cls, topology: Any, info: ValidationInfo) -> Any:
        if not isinstance(topology, dict) or topology.get("rows") != "groups" or "nodes" not in info.data:
            return topology
        expanded = {key: value for key, value in topology.items() if key != "rows"}
        for key in expanded.keys() & {"bandwidth", "latency"}:
            expanded[key] = _expand_link_table(topology[key], info.data["nodes"])
        return expanded

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        # References to nodes are checked only if the node groups are valid.
        problems = [*_node_group_errors(self)] or [*_topology_errors(self), *_override_errors(self)]
        problems = problems or [*_overrides_without_effect(self), *fault_target_errors(self, self.events)]
        if problems:
            raise ValueError("\n".join(problems))
        return self

    @property
    def topology_kind(self) -> str:
        """The kind of the cluster's topology: "star", "two_level" or "matrix"."""
        return self.topology.kind

    @property
    def server_link(self) -> LinkSpec | None:
        """The link of the server if the cluster describes an elastic job, and otherwise None."""
        return self.topology.server if isinstance(self.topology, Star) else None

    @property
    def num_nodes(self) -> int | None:
        """The number of nodes, or None if the cluster grows to fit the run."""
        _, last = self.node_group_ranges()[-1]
        return None if last.stop == sys.maxsize else last.stop

    def node_group_ranges(self) -> tuple[tuple[NodeGroup, range], ...]:
        """Return each node group with its range of node indices, unbounded for count "any"."""
        spans = []
        first = 0
        for group in self.nodes:
            stop = sys.maxsize if group.count == "any" else first + group.count
            spans.append((group, range(first, stop)))
            first = stop
        return tuple(spans)

    def node(self, index: int) -> tuple[NodeGroup, int]:
        """Return a node's group and its index within that group."""
        for group, span in self.node_group_ranges():
            if index in span:
                return group, index - span.start
        raise ClusterError(f"cluster {self.name!r} has no node {index}; it has {self.num_nodes}, numbered from 0")

    def without_faults(self) -> Self:
        """Return a copy without the injected faults of `events`."""
        return self.model_copy(update={"events": ()})

    def node_name(self, index: int) -> str:
        """Return the name of a node, such as "node-3"."""
        group, number = self.node(index)
        return f"{group.name}-{number}"

    def find(self, ref: int | str) -> range:
        """Resolve an index, node name, group name or "all" to node indices, or raise `UnknownNameError`."""
        all_nodes = range(self.node_group_ranges()[-1][1].stop)
        matched = all_nodes if ref == "all" else range(0)
        if isinstance(ref, int):
            matched = all_nodes[ref : ref + 1]
        for group, span in self.node_group_ranges():
            number = re.fullmatch(re.escape(group.name) + r"-(0|[1-9]\d{0,9})", str(ref))
            if ref == group.name:
                matched = span
            elif number:
                matched = span[int(number[1]) : int(number[1]) + 1]
        if not matched:
            raise UnknownNameError(f"node of cluster {self.name!r}", str(ref), self._example_node_names())
        return matched

    def _example_node_names(self) -> Iterator[str]:
        yield "all"
        for group, span in self.node_group_ranges():
            yield group.name
            yield from (f"{group.name}-{number}" for number in range(min(len(span), 8)))


class ClusterSubset(Cluster):
    """A cluster on which a run uses only some of the devices. Nodes keep their indices, links and events.

    Args:
        worker_ranks: The rank that each worker would have on the whole cluster, in ascending order.
    """

    worker_ranks: tuple[int, ...]

    __hash__ = Cluster.__hash__


def select_workers(cluster: Cluster, ranks: Sequence[int] | None) -> Cluster:
    """Return the cluster whose workers are the `ranks` of `cluster`. None selects all."""
    if ranks is None:
        return cluster
    if isinstance(cluster, ClusterSubset):
        ranks = [cluster.worker_ranks[rank] for rank in ranks]
    fields = {name: getattr(cluster, name) for name in Cluster.model_fields}
    return ClusterSubset.model_construct(cluster.model_fields_set, worker_ranks=tuple(ranks), **fields)


def _expand_link_table(table: Any, groups: tuple[NodeGroup, ...]) -> list[list[Any]]:
    """Convert a table of links between node groups to one between nodes."""
    counts = [group.count for group in groups if group.count != "any"]
    if len(counts) < len(groups) or sum(counts) > _MAX_MATRIX_NODES:
        raise ValueError(f'rows = "groups" needs a count for each node group, and at most {_MAX_MATRIX_NODES} nodes')
    if not isinstance(table, list) or any(
        not isinstance(row, list) or len(row) != len(groups) for row in (table, *table)
    ):
        raise ValueError(f'with rows = "groups", give tables of {len(groups)} rows and columns, one per node group')
    nodes = list(enumerate(index for index, count in enumerate(counts) for _ in range(count)))
    return [["-" if source == target else table[row][column] for target, column in nodes] for source, row in nodes]


def _node_group_errors(cluster: Cluster) -> Iterator[str]:
    names = [group.name for group in cluster.nodes]
    for i, group in enumerate(cluster.nodes):
        if group.name in names[:i] or group.name == "all":
            yield f'nodes[{i}].name: {group.name!r} is taken; group names must be unique and not "all"'
        if re.sub(r"-\d+$", "", group.name) in set(names) - {group.name}:
            yield f"nodes[{i}].name: {group.name!r} looks like the name of a node of another group; choose another name"
        if group.count == "any" and i < len(names) - 1:
            yield f'nodes[{i}].count: only the last group may have "any" number of nodes; put it last'


def _topology_errors(cluster: Cluster) -> Iterator[str]:
    topology = cluster.topology
    for i, group in enumerate(cluster.nodes):
        if group.devices_per_node > 1 and topology.intra_node is None:
            yield (
                f"topology.intra_node: missing; nodes[{i}] has {group.devices_per_node} devices per node, "
                "and `intra_node` is the link that joins them"
            )
        num_nics = topology.nics if isinstance(topology, SwitchedTopology) else None
        if num_nics is not None and group.devices_per_node % num_nics:
            yield (
                f"topology.nics: {num_nics} NICs cannot be divided evenly among the {group.devices_per_node} "
                f"device(s) per node of nodes[{i}]; give a divisor of the device count"
            )
    if isinstance(topology, Matrix) and cluster.num_nodes != len(topology.bandwidth):
        have = 'any number of nodes (count = "any")' if cluster.num_nodes is None else f"{cluster.num_nodes} nodes"
        yield f"topology.bandwidth: has {len(topology.bandwidth)} rows, but there are {have}; give one row per node"


def _override_errors(cluster: Cluster) -> Iterator[str]:
    overrides = cluster.overrides
    is_matrix = isinstance(cluster.topology, Matrix)
    if overrides.links and is_matrix:
        yield "overrides.links: a matrix is given by pairs of nodes; use `overrides.pairs`"
    if overrides.pairs and not is_matrix:
        yield "overrides.pairs: only a matrix has a link per pair of nodes; use `overrides.links`"
    for i, node in enumerate(overrides.nodes):
        yield from _node_reference_errors(cluster, f"overrides.nodes[{i}].node", node.node, node.device)
    for i, link_override in enumerate(overrides.links):
        yield from _node_reference_errors(cluster, f"overrides.links[{i}].node", link_override.node)
    for i, pair in enumerate(overrides.pairs):
        ends = [list(_node_reference_errors(cluster, f"overrides.pairs[{i}].pair", ref)) for ref in pair.pair]
        yield from (problem for end in ends for problem in end)
        if not any(ends) and (
            any(len(cluster.find(ref)) != 1 for ref in pair.pair) or _is_same_node(cluster, pair.pair)
        ):
            yield f"overrides.pairs[{i}].pair: {list(pair.pair)} must be two different single nodes"


def _overrides_without_effect(cluster: Cluster) -> Iterator[str]:
    overrides = cluster.overrides
    for kind, entries, keys in (
        ("nodes", overrides.nodes, ("speed", "jitter", "straggler")),
        ("links", overrides.links, ("bandwidth", "latency")),
        ("pairs", overrides.pairs, ("bandwidth", "latency")),
    ):
        for i, override in enumerate(entries):
            if all(getattr(override, key) is None for key in keys):
                yield f"overrides.{kind}[{i}]: changes nothing; give at least one of {', '.join(keys)}"


def _is_same_node(cluster: Cluster, pair: tuple[int | str, int | str]) -> bool:
    return cluster.find(pair[0]) == cluster.find(pair[1])


def _node_reference_errors(cluster: Cluster, key_path: str, ref: int | str, device: int | None = None) -> Iterator[str]:
    try:
        matched = cluster.find(ref)
    except UnknownNameError as error:
        yield f"{key_path}: {error}".replace("\n  known:", "; known:")
        return
    for group, span in cluster.node_group_ranges():
        overlap = range(max(span.start, matched.start), min(span.stop, matched.stop))
        if device is not None and overlap and device >= group.devices_per_node:
            yield (
                f"{key_path.removesuffix('.node')}.device: there is no device {device}; the nodes of group "
                f"{group.name!r} have {group.devices_per_node}, numbered from 0"
            )
