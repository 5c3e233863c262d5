"""Per-node and per-link overrides of a cluster: speed, jitter, stragglers, bandwidth and latency."""

from typing import Annotated, Literal

from pydantic import Field

from geartrain.simulator.cluster.fields import (
    DurationSeconds,
    FrozenSpec,
    LinkBandwidth,
    NodeRef,
    NonNegativeIndex,
)


class Straggler(FrozenSpec):
    """Random slowdown: each step independently takes `factor` times as long with `probability`."""

    probability: Annotated[float, Field(ge=0, le=1)]
    factor: Annotated[float, Field(ge=1)]


class NodeOverride(FrozenSpec):
    """Compute overrides for some nodes. If several match, the last one to set a key wins.

    Args:
        node: A global node index, a node name ("node-3"), a group name or "all".
        device: Index of one device in the node. Defaults to all devices.
        speed: Multiplier on compute throughput; 0.5 is half as fast.
        jitter: Standard deviation of a step's compute time, relative to its mean.
        straggler: Occasional slowdown of a step.
    """

    node: NodeRef
    device: NonNegativeIndex | None = None
    speed: Annotated[float, Field(gt=0)] | None = None
    jitter: Annotated[float, Field(ge=0)] | None = None
    straggler: Straggler | None = None


class LinkOverride(FrozenSpec):
    """A different bandwidth or latency for some nodes' links to their switch. Each direction gets half the latency."""

    node: NodeRef
    direction: Literal["up", "down", "both"] = "both"
    bandwidth: LinkBandwidth | None = None
    latency: DurationSeconds | None = None


class PairOverride(FrozenSpec):
    """A different bandwidth or latency for the direct link between two nodes, by default in both directions."""

    pair: tuple[NodeRef, NodeRef]
    bidirectional: bool = True
    bandwidth: LinkBandwidth | None = None
    latency: DurationSeconds | None = None


class Overrides(FrozenSpec):
    """Exceptions to a cluster's uniform hardware: node speeds, node-to-switch links and node-to-node links."""

    nodes: tuple[NodeOverride, ...] = ()
    links: tuple[LinkOverride, ...] = ()
    pairs: tuple[PairOverride, ...] = ()
