"""What a cluster is: machines, devices, wires and how they are joined, as frozen values.

The same values are read from TOML (`load.py`) and built in Python. Every quantity may be given as text with a unit;
in Python also as a plain SI number (seconds, bytes, bytes per second, FLOP per second), which a file refuses.

    Cluster
    ├── nodes: NodeGroup ...      count machines alike, each with devices_per_node times the same Device
    ├── topology                  Star | TwoLevel | Matrix: how nodes are joined; `inner` joins the devices of one node
    ├── overrides                 what is different for single nodes, wires and pairs
    └── origins, measured         where constants come from, and times that were measured beside them
"""

import re
import sys
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    SerializerFunctionWrapHandler,
    model_serializer,
    model_validator,
)

from geartrain.common.errors import ClusterError, UnknownName
from geartrain.perf.cluster.event_targets import event_problems
from geartrain.perf.cluster.events import PlannedEvent, Recovery
from geartrain.perf.cluster.fields import (
    UNREACHABLE,
    Arrivals,
    Count,
    DataType,
    Flops,
    HeaderSize,
    MemoryRate,
    Name,
    NodeCount,
    Price,
    RateCell,
    Size,
    Spec,
    Text,
    Time,
    TimeCell,
    Watts,
    WireRate,
    not_empty,
)
from geartrain.perf.cluster.measured import Measurements, Origin, origin_problems
from geartrain.perf.cluster.overrides import Overrides


class Device(Spec):
    """What computes.

    Args:
        name: e.g. "V100-SXM2-16GB".
        flops: peak compute rate by data type, e.g. {"fp32": "15.7 TFLOP/s"}; at least one.
        memory: size of its memory.
        memory_rate: rate at which that memory is read.
        launch_overhead: time that every operation takes whatever its size; 0 s by default.
        power: what it draws when it computes; left out: unknown, then there is no energy of a step.
        idle_power: what it draws when it does not; left out: as `power`.
        compute_capability: of a GPU, as scripts are told, e.g. "8.0"; left out: that with a rate for bf16, else "7.0".
        multiprocessors: how many it has, for scripts that ask.
        source: where the numbers come from: a data sheet, a measurement, or "chosen".
    """

    name: Text
    flops: Annotated[Mapping[DataType, Flops], AfterValidator(not_empty)]
    memory: Size
    memory_bandwidth: MemoryRate
    launch_overhead: Time = 0.0
    power: Watts | None = None
    idle_power: Watts | None = None
    compute_capability: Annotated[str, Field(pattern=r"^\d+\.\d$")] | None = None
    multiprocessors: Count | None = None
    source: Text

    def __hash__(self) -> int:
        return hash(
            (self.name, frozenset(self.flops.items()), self.memory, self.memory_bandwidth, self.launch_overhead)
        )

    def flops_of(self, dtype: str) -> float:
        """Peak FLOP per second for a data type; UnknownName when the description of this device lacks it."""
        for known, rate in self.flops.items():
            if known == dtype:
                return rate
        raise UnknownName(f"compute rate of {self.name}", dtype, self.flops)


def _device(value: Any) -> Any:
    """The device itself where a preset or a file is named."""
    if not isinstance(value, str):
        return value
    from geartrain.perf.cluster.load import load_device  # which reads what is defined here

    try:
        return load_device(value)
    except (ClusterError, UnknownName) as error:
        raise ValueError(str(error).replace("\n  known:", "; known:")) from error


class Host(Spec):
    """Processors and memory of a machine, which its devices share: for what is kept and updated there.

    Args:
        memory: size; left out: unknown, then everything fits.
        link_rate: rate at which one device copies to or from this memory; left out: devices compute in it, as
            processors do.
        update_rate: rate at which all processors together read and write while they run an optimizer; left out: what
            was measured on one machine, see `geartrain.perf.compute.hosts`.
        source: where the numbers come from.
    """

    memory: Size | None = None
    link_bandwidth: MemoryRate | None = None
    optimizer_bandwidth: MemoryRate | None = None
    source: Text


class NodeGroup(Spec):
    """Machines alike: `count` of them ("any": as many as a run needs), named "<name>-0", "<name>-1", ...

    Args:
        host: memory and processors beside its devices; left out: usual rates, see `geartrain.perf.compute.hosts`.
        device, devices_per_node: what computes in each; a text names a preset ("h100-sxm5") or a TOML file of a device.
        power: what a machine draws beside its devices; left out: unknown, then the energy of a step is its devices'.
        price: of a machine with its devices, like "32.77 USD/h"; left out: unknown.
    """

    name: Name = "node"
    count: NodeCount
    device: Annotated[Device, BeforeValidator(_device)]
    devices_per_node: Count = 1
    host: Host | None = None
    power: Watts | None = None
    price: Price | None = None


class Transport(Spec):
    """What carries messages over a wire, like RDMA or TCP, and what it costs.

    A message from one device to another takes `per_message` at either end beside the latency of its route, and the next
    one to the same receiver begins that much later.

    Args:
        name: e.g. "RDMA" or "TCP".
        efficiency: share of the wire's payload rate that transfers reach, in (0, 1].
        per_message: what sending a message takes, and receiving it, whatever its size.
        source: where the numbers come from.
    """

    name: Text
    efficiency: Annotated[float, Field(gt=0, le=1)] = 1.0
    message_overhead: Time = 0.0
    source: Text


class Wire(Spec):
    """A full-duplex wire: two links, one each way, of the same rate.

        goodput = rate * (mtu - header) / (mtu + framing)        with an mtu
        goodput = rate                                           without: a "textbook wire", all of it payload

    times the efficiency of its transport, if it has one.

    Args:
        rate: bits on the wire.
        latency: what the wire adds, end to end and one way, to a route that enters and leaves it.
        mtu: largest packet, e.g. "1500 B" or "9000 B". Without it the closed forms of the literature hold exactly.
        header: bytes of each packet inside the mtu that are no payload; 52 B: IPv4 20, TCP 20, TCP timestamps 12.
        framing: bytes on the wire beside each packet; 38 B for Ethernet: preamble 8, header 14, checksum 4, gap 12.
        transport: what its messages reach and cost; left out: all of the payload, and nothing.
    """

    bandwidth: WireRate
    latency: Time
    mtu: Size | None = None
    header: HeaderSize = 52
    framing: HeaderSize = 38
    transport: Transport | None = None

    @model_validator(mode="after")
    def _packets(self) -> Self:
        if self.mtu is None and self.model_fields_set & {"header", "framing"}:
            raise ValueError("`header` and `framing` count only with an `mtu`; add the mtu or leave them out")
        if self.mtu is not None and self.header >= self.mtu:
            raise ValueError(f"a header of {self.header} B leaves no payload in an mtu of {self.mtu} B")
        return self

    @model_serializer(mode="wrap")
    def _without_unused(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        data: dict[str, Any] = handler(self)
        unused = () if self.mtu is not None else ("mtu", "header", "framing")
        return {key: value for key, value in data.items() if key not in unused}

    @property
    def efficiency(self) -> float:
        """The share of the rate that arrives as payload, in (0, 1]."""
        payload = 1.0 if self.mtu is None else (self.mtu - self.header) / (self.mtu + self.framing)
        return payload if self.transport is None else payload * self.transport.efficiency

    @property
    def per_message(self) -> float:
        """Seconds that a message costs at either end."""
        return 0.0 if self.transport is None else self.transport.message_overhead

    @property
    def goodput(self) -> float:
        """Payload bytes per second each way."""
        return self.bandwidth * self.efficiency


class Switched(Spec):
    """What topologies with switches share.

    Args:
        wire: from a node to its switch.
        wire_per: "node": the devices of a node share its wires; "device": each has a wire of its own.
        cards: network cards of a node, each with such a wire; left out: one. A device sends over its own card, next to
            which it sits: device d of n over card d * cards // n.
        inner: joins the devices of one node: each has such a wire to an ideal switch inside the node.
        inner_pair: what one device of a node can send to another, where they have links of their own instead of a
            switch; left out: as much as to all of them together.
    """

    kind: str
    link: Wire
    link_per: Literal["node", "device"] = "node"
    nics: Count | None = None
    intra_node: Wire | None = None
    intra_node_pair_bandwidth: WireRate | None = None

    @model_validator(mode="after")
    def _one_way_to_say_it(self) -> Self:
        if self.nics is not None and self.link_per == "device":
            raise ValueError(
                '`nics` and `link_per = "device"` both say how many links a node has; give `nics` for a node whose '
                "collectives use all of them, `link_per` for devices that each send over their own alone"
            )
        if self.intra_node_pair_bandwidth is not None and self.intra_node is None:
            raise ValueError(
                "`intra_node_pair_bandwidth` needs `intra_node`, the link that joins a device to all others of its node"
            )
        return self


class Star(Switched):
    """Every node has one full-duplex wire to one ideal switch, which never blocks and adds no time.

    The latency between two nodes is exactly that of `wire`: one half on the way up, one half on the way down.
    """

    kind: Literal["star"] = "star"


class TwoLevel(Switched):
    """Nodes under leaf switches, leaves joined by one ideal core.

        capacity of a leaf's uplink, each way = nodes_per_switch * (wires of a node) * goodput / oversubscription

    Args:
        nodes_per_switch: nodes under one leaf, filled in order; left out: one leaf for all, which is a star.
        oversubscription: 1 (the default) never blocks; 4 means that a quarter of what nodes can send leaves the leaf.
        core_latency: what a route pays, one way, for leaving its leaf; 0 s by default.
    """

    kind: Literal["two_level"] = "two_level"
    nodes_per_switch: Count | None = None
    oversubscription: Annotated[float, Field(ge=1)] = 1.0
    core_latency: Time = 0.0

    @model_validator(mode="after")
    def _core(self) -> Self:
        if self.nodes_per_switch is None and (self.oversubscription != 1 or self.core_latency != 0):
            raise ValueError("`oversubscription` and `core_latency` need `nodes_per_switch`: one leaf has no uplink")
        return self


class Matrix(Spec):
    """A wire for every ordered pair of nodes (or sites, each written as a node): wide-area clusters.

    `rate[i][j]` and `latency[i][j]` describe the way from node i to node j, "-" where i is j. All of a rate is payload.
    """

    kind: Literal["matrix"] = "matrix"
    bandwidth: tuple[tuple[RateCell, ...], ...]
    latency: tuple[tuple[TimeCell, ...], ...]
    intra_node: Wire | None = None

    @model_validator(mode="after")
    def _square(self) -> Self:
        size, problems = len(self.bandwidth), []
        for key, table in (("bandwidth", self.bandwidth), ("latency", self.latency)):
            if len(table) != size or any(len(row) != size for row in table):
                shape = f"{len(table)} rows of {', '.join(str(len(row)) for row in table)}"
                problems.append(f"`{key}` must be square and as large as `bandwidth` ({size}); it has {shape}")
                continue
            cells = ((i, j) for i in range(size) for j in range(size) if (table[i][j] is None) != (i == j))
            for i, j in cells:
                means = 'the way of a node to itself; write "-"' if i == j else UNREACHABLE
                problems.append(f"{key}[{i}][{j}] is {means}")
        if problems:
            raise ValueError("\n".join(problems))
        return self


Topology = Annotated[Star | TwoLevel | Matrix, Field(discriminator="kind")]


class Collectives(Spec):
    """How the cluster's communication library does collectives.

    The names of algorithms are those of `geartrain.perf.comm.collectives`, which choose by size where they are left out, and
    of `geartrain.perf.comm.channels` ("double_tree", "rings"), which are the choice for nodes with several cards.

    Args:
        launch: software cost of every collective, whatever its size; 0 s by default.
        step: software cost of every step of "rings" that leave a node, beside what its message takes; 0 s by default.
        segment: bytes of a message at most, where a channel cuts what it carries; 4 MiB by default.
        copies: whether gathers and reduce-scatters work on a copy of the whole tensor, as gloo's do: the memory of
            sharded training counts it; false by default.
        source: where these numbers come from.
    """

    all_reduce: Literal["ring", "halving_doubling", "recursive_doubling", "tree", "double_tree", "rings"] | None = None
    reduce_scatter: Literal["ring", "rings"] | None = None
    all_gather: Literal["ring", "rings"] | None = None
    broadcast: Literal["tree", "pipeline", "linear", "rings"] | None = None
    reduce: Literal["tree", "pipeline", "linear", "rings"] | None = None
    gather: Literal["linear", "tree"] | None = None
    scatter: Literal["linear", "tree"] | None = None
    all_to_all: Literal["pairwise", "linear"] | None = None
    launch_overhead: Time | None = None
    step_overhead: Time | None = None
    segment_size: Size | None = None
    staging_copy: bool | None = None
    source: Text | None = None

    def algorithm(self, kind: str) -> str | None:
        """The algorithm for a kind of collective, or None for the choice by size."""
        chosen: str | None = getattr(self, kind, None)
        return chosen


class Cluster(Spec):
    """Machines and how they are joined.

    Args:
        name: letters, digits, `_`, `.`, `-`.
        summary: one line for lists.
        source: where the numbers come from.
        nodes: groups of machines, numbered in order from 0 over all groups; only the last may have count "any".
        topology: how nodes are joined.
        collectives: algorithms of the communication library, where it does not choose by size.
        overrides: what is different for single nodes and links.
        arrivals: samples that reach all machines together in a second, for methods that learn from a stream.
        events: what happens to machines and links while a run goes on.
        recovery: how long it takes to get over the loss of a machine.
        event_time_scale: seconds of `events` and `recovery` that pass in a second of a run: for short runs that stand
            for long ones.
        shares: how batches are dealt to workers: "equal", or "speed": in proportion to the speed of their devices.
        origins: a constant's place, like "topology.wire.rate", -> "measured: ...", "given: ..." or "default: ...".
        measured: times of collectives and pairs, see `geartrain calibrate`.
    """

    name: Name
    summary: str = ""
    source: Text
    nodes: Annotated[tuple[NodeGroup, ...], AfterValidator(not_empty)]
    topology: Topology
    collectives: Collectives = Collectives()
    overrides: Overrides = Overrides()
    arrival_rate: Arrivals | None = None
    events: tuple[PlannedEvent, ...] = ()
    recovery: Recovery = Recovery()
    event_time_scale: Annotated[float, Field(gt=0)] = 1.0
    batch_split: Literal["equal", "speed"] = "equal"
    origins: Mapping[str, Origin] = {}
    measured: Measurements | None = None

    def __hash__(self) -> int:
        return hash((self.name, self.source, self.nodes, self.topology, self.collectives, self.overrides))

    @model_validator(mode="after")
    def _fits_together(self) -> Self:
        # What refers to nodes is looked at only once the nodes themselves are in order.
        problems = [*_group_problems(self)] or [*_topology_problems(self), *_override_problems(self)]
        problems = problems or [*_overrides_without_effect(self), *event_problems(self, self.events)]
        if self.origins and not problems:
            data = self.model_dump(mode="json", exclude_none=True, exclude={"origins"})
            problems = [*origin_problems(data, self.origins)]
        if problems:
            raise ValueError("\n".join(problems))
        return self

    @property
    def joined_by(self) -> str:
        """The kind of its topology."""
        return self.topology.kind

    @property
    def num_nodes(self) -> int | None:
        """How many nodes there are; None: as many as a run needs."""
        _, last = self.spans()[-1]
        return None if last.stop == sys.maxsize else last.stop

    def spans(self) -> tuple[tuple[NodeGroup, range], ...]:
        """Every group with the indices of its nodes; a group of any size never ends."""
        spans, first = [], 0
        for group in self.nodes:
            stop = sys.maxsize if group.count == "any" else first + group.count
            spans.append((group, range(first, stop)))
            first = stop
        return tuple(spans)

    def node(self, index: int) -> tuple[NodeGroup, int]:
        """The group of a node, and the node's number in that group."""
        for group, span in self.spans():
            if index in span:
                return group, index - span.start
        raise ClusterError(f"cluster {self.name!r} has no node {index}; it has {self.num_nodes}, numbered from 0")

    def node_name(self, index: int) -> str:
        """Like "node-3"."""
        group, number = self.node(index)
        return f"{group.name}-{number}"

    def find(self, ref: int | str) -> range:
        """The nodes that an index, a node's name, a group's name or "all" stands for; UnknownName if there are none."""
        everyone = range(self.spans()[-1][1].stop)
        found = everyone if ref == "all" else range(0)
        if isinstance(ref, int):
            found = everyone[ref : ref + 1]
        for group, span in self.spans():
            number = re.fullmatch(re.escape(group.name) + r"-(0|[1-9]\d{0,9})", str(ref))
            if ref == group.name:
                found = span
            elif number:
                found = span[int(number[1]) : int(number[1]) + 1]
        if not found:
            raise UnknownName(f"node of cluster {self.name!r}", str(ref), self._refs())
        return found

    def _refs(self) -> Iterator[str]:
        yield "all"
        for group, span in self.spans():
            yield group.name
            yield from (f"{group.name}-{number}" for number in range(min(len(span), 8)))


def _group_problems(cluster: Cluster) -> Iterator[str]:
    names = [group.name for group in cluster.nodes]
    for i, group in enumerate(cluster.nodes):
        if group.name in names[:i] or group.name == "all":
            yield f'nodes[{i}].name: {group.name!r} is taken; give every group a name of its own (and not "all")'
        if re.sub(r"-\d+$", "", group.name) in set(names) - {group.name}:
            yield f"nodes[{i}].name: {group.name!r} reads like a node of another group; choose another name"
        if group.count == "any" and i < len(names) - 1:
            yield f'nodes[{i}].count: only the last group may have "any" number of nodes; put it last'


def _topology_problems(cluster: Cluster) -> Iterator[str]:
    topology = cluster.topology
    for i, group in enumerate(cluster.nodes):
        if group.devices_per_node > 1 and topology.intra_node is None:
            yield (
                f"topology.intra_node: missing; nodes[{i}] has {group.devices_per_node} devices per node, "
                "and `intra_node` is the link that joins them"
            )
        cards = topology.nics if isinstance(topology, Switched) else None
        if cards is not None and group.devices_per_node % cards:
            yield (
                f"topology.nics: {cards} NICs cannot serve the {group.devices_per_node} device(s) of a node of "
                f"nodes[{i}] alike; give a number that divides them"
            )
    if isinstance(topology, Matrix) and cluster.num_nodes != len(topology.bandwidth):
        have = 'any number of nodes (count = "any")' if cluster.num_nodes is None else f"{cluster.num_nodes} nodes"
        yield f"topology.bandwidth: has {len(topology.bandwidth)} rows, but there are {have}; give one row per node"


def _override_problems(cluster: Cluster) -> Iterator[str]:
    overrides, is_matrix = cluster.overrides, isinstance(cluster.topology, Matrix)
    if overrides.links and is_matrix:
        yield "overrides.links: a matrix has no link per node; use `overrides.pairs`"
    if overrides.pairs and not is_matrix:
        yield "overrides.pairs: only a matrix has a link per pair of nodes; use `overrides.links`"
    for i, node in enumerate(overrides.nodes):
        yield from _ref_problems(cluster, f"overrides.nodes[{i}].node", node.node, node.device)
    for i, wire in enumerate(overrides.links):
        yield from _ref_problems(cluster, f"overrides.links[{i}].node", wire.node)
    for i, pair in enumerate(overrides.pairs):
        ends = [list(_ref_problems(cluster, f"overrides.pairs[{i}].pair", ref)) for ref in pair.pair]
        yield from (problem for end in ends for problem in end)
        if not any(ends) and (any(len(cluster.find(ref)) != 1 for ref in pair.pair) or _same(cluster, pair.pair)):
            yield f"overrides.pairs[{i}].pair: {list(pair.pair)} must be two different single nodes"


def _overrides_without_effect(cluster: Cluster) -> Iterator[str]:
    overrides = cluster.overrides
    for kind, given, keys in (
        ("nodes", overrides.nodes, ("speed", "jitter", "straggler")),
        ("links", overrides.links, ("bandwidth", "latency")),
        ("pairs", overrides.pairs, ("bandwidth", "latency")),
    ):
        for i, override in enumerate(given):
            if all(getattr(override, key) is None for key in keys):
                yield f"overrides.{kind}[{i}]: changes nothing; give at least one of {', '.join(keys)}"


def _same(cluster: Cluster, pair: tuple[int | str, int | str]) -> bool:
    return cluster.find(pair[0]) == cluster.find(pair[1])


def _ref_problems(cluster: Cluster, where: str, ref: int | str, device: int | None = None) -> Iterator[str]:
    try:
        found = cluster.find(ref)
    except UnknownName as error:
        yield f"{where}: {error}".replace("\n  known:", "; known:")
        return
    for group, span in cluster.spans():
        overlap = range(max(span.start, found.start), min(span.stop, found.stop))
        if device is not None and overlap and device >= group.devices_per_node:
            yield (
                f"{where.removesuffix('.node')}.device: there is no device {device}; the nodes of group "
                f"{group.name!r} have {group.devices_per_node}, numbered from 0"
            )
