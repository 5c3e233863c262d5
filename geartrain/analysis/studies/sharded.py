"""A step of a large language model whose parameters are sharded over all ranks, by closed form.

    forward             G + (L - 1) max(F, G) + F                              the next layer's gather beside computing
    backward            B + (L - 1) max(B, S) + S                              the last layer's scatter beside computing
    with reshard        max(B, G) + (L - 2) max(B, S + G) + max(B, S) + S      backward gathers once more

F and B are a layer's forward and backward, G the gather of its parameters and S the scatter of its gradients.
Collectives take as long as in every prediction on that cluster (`geartrain.perf.comm.on_topology`). Tensor parallelism of degree
m cuts layers m ways: each data-parallel group is m times as small and carries 1/m of the bytes, m groups share the
links, and four all-reduces of activations a layer stand in the way of computing. Pipelines cut the model into stages.
Sharding within a node gathers there, and all-reduces the shards of gradients between nodes.

Source: the closed form is derived, from the workload that Fernandez and others, 2024, arXiv 2411.13055, measured.
Simplified: embedding and scores are spread evenly over the layers, stages hand on activations in no time, a pipeline
gathers once a step, and nothing but products computes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

from geartrain.common.errors import ConfigurationError
from geartrain.perf.cluster import Cluster, Placement
from geartrain.perf.comm.on_topology import together

BYTES = 2  # of a parameter, a gradient, an activation on the wire: bf16


@dataclass(frozen=True, kw_only=True)
class Transformer:
    """A decoder like Llama 2: gated maps, no biases, scores of their own.

    Args:
        layers, width, inner: blocks, width, width between the gated maps.
        keys: width of keys and values, less than `width` where heads share them.
        vocabulary: tokens known.
    """

    layers: int
    width: int
    inner: int
    keys: int
    vocabulary: int = 32_000

    @property
    def parameters(self) -> int:
        """Of products: norms, a few thousand, are left out."""
        block = 2 * self.width * (self.width + self.keys) + 3 * self.width * self.inner
        return self.layers * block + 2 * self.vocabulary * self.width

    def flop_per_token(self, length: int) -> float:
        """Forward and backward of a token among `length`: 6 N + 12 layers * width * length."""
        return 6.0 * self.parameters + 12.0 * self.layers * self.width * length


SIZES: Mapping[str, Transformer] = {
    "1b": Transformer(layers=22, width=2048, inner=5632, keys=2048),
    "7b": Transformer(layers=32, width=4096, inner=11_008, keys=4096),
    "13b": Transformer(layers=40, width=5120, inner=13_824, keys=5120),
    "70b": Transformer(layers=80, width=8192, inner=28_672, keys=1024),
}
"""Shapes of Llama 2 (Touvron et al. 2023, arXiv 2307.09288); it has none of 1 billion, whose shape is chosen."""


@dataclass(frozen=True, kw_only=True)
class Machines:
    """What a model is trained on.

    Attributes:
        cluster: any number of machines alike.
        efficiency: share of a device's peak that products reach.
    """

    cluster: Cluster
    efficiency: float = 1.0

    @property
    def peak(self) -> float:
        """Dense half-precision FLOP per second of a device."""
        flops = self.cluster.nodes[0].device.flops
        return max(rate for dtype, rate in flops.items() if dtype in ("bf16", "fp16"))

    @property
    def devices(self) -> int:
        """Of a machine."""
        return self.cluster.nodes[0].devices_per_node


@dataclass(frozen=True, kw_only=True)
class Layout:
    """How a model lies on ranks.

    Args:
        ranks: all of them; ranks / (tensor * pipeline) replicas.
        tensor, pipeline: degrees of tensor and of pipeline parallelism.
        reshard: give up gathered parameters after forward, and gather them again in backward.
        shards: "all": over all replicas; "node": over those of a node, and copies in every node.
    """

    ranks: int
    tensor: int = 1
    pipeline: int = 1
    reshard: bool = False
    shards: Literal["all", "node"] = "all"

    def __post_init__(self) -> None:
        if min(self.ranks, self.tensor, self.pipeline) < 1 or self.ranks % (self.tensor * self.pipeline):
            raise ConfigurationError(
                f"{self.ranks} ranks cannot be cut into replicas of {self.tensor} x {self.pipeline} ranks; "
                "give degrees whose product divides the ranks"
            )

    @property
    def replicas(self) -> int:
        return self.ranks // (self.tensor * self.pipeline)


@dataclass(frozen=True, kw_only=True)
class ShardedStep:
    """What a step takes, in seconds; compute, exposed and bubble add up to `time`.

    Attributes:
        compute: devices compute.
        exposed: they stand still for communication.
        bubble: they stand still because of the order of the pipeline.
        communication: gathers, scatters and all-reduces, exposed or not.
        tokens: of the whole step.
        mfu: model FLOP per second over the peak of all devices.
    """

    time: float
    compute: float
    exposed: float
    bubble: float
    communication: float
    tokens: float
    mfu: float


@dataclass(frozen=True, kw_only=True)
class LayerTimes:
    """Seconds of one layer.

    Attributes:
        forward, backward: computing and the all-reduces of activations in it.
        compute: computing alone, both ways.
        gather, scatter: of its parameters and its gradients.
    """

    forward: float
    backward: float
    compute: float
    gather: float
    scatter: float


def sharded_step(
    model: Transformer, machines: Machines, layout: Layout, *, batch: float, length: int = 4096
) -> ShardedStep:
    """One step.

    Args:
        batch: global, in sequences.
        length: of a sequence, in tokens.
    """
    stages, layers = layout.pipeline, model.layers // layout.pipeline
    if model.layers % stages or layers < 2:
        raise ConfigurationError(f"{model.layers} layers cannot be cut into {stages} stages of two layers or more")
    one = layer_times(model, machines, layout, batch=batch, length=length)
    time = _forward(one, layers) + _backward(one, layers, layout.reshard)
    compute = layers * one.compute
    samples = batch / layout.replicas
    bubble = (stages - 1) / max(1.0, samples) * layers * (one.forward + one.backward)
    gathers = 2 if layout.reshard else 1
    activations = layers * (one.forward + one.backward - one.compute)
    total = time + bubble
    tokens = batch * length
    return ShardedStep(
        time=total,
        compute=compute,
        exposed=time - compute,
        bubble=bubble,
        communication=layers * (gathers * one.gather + one.scatter) + activations,
        tokens=tokens,
        mfu=model.flop_per_token(length) * tokens / (layout.ranks * machines.peak * total),
    )


def _forward(one: LayerTimes, layers: int) -> float:
    return one.gather + (layers - 1) * max(one.forward, one.gather) + one.forward


def _backward(one: LayerTimes, layers: int, reshard: bool) -> float:
    if not reshard:
        return one.backward + (layers - 1) * max(one.backward, one.scatter) + one.scatter
    middle = (layers - 2) * max(one.backward, one.scatter + one.gather)
    return max(one.backward, one.gather) + middle + max(one.backward, one.scatter) + one.scatter


def layer_times(model: Transformer, machines: Machines, layout: Layout, *, batch: float, length: int) -> LayerTimes:
    """What each layer takes."""
    tokens = batch / layout.replicas * length
    flop = model.flop_per_token(length) / model.layers * tokens / layout.tensor
    compute = flop / (machines.peak * machines.efficiency)
    activations = 2 * _activations(machines.cluster, layout.tensor, round(tokens * model.width))
    numel, sharing = shard_numel(model, machines, layout), _sharing(machines, layout)
    gather, scatter = (_together(machines.cluster, kind, sharing, numel) for kind in ("all_gather", "reduce_scatter"))
    copies = _copies(machines, layout)
    return LayerTimes(
        forward=compute / 3 + activations,
        backward=compute * 2 / 3 + activations,
        compute=compute,
        gather=gather,
        scatter=scatter + (_together(machines.cluster, "all_reduce", copies, numel) if copies else 0.0),
    )


def shard_numel(model: Transformer, machines: Machines, layout: Layout) -> int:
    """Elements of a layer that a rank keeps."""
    return round(model.parameters / model.layers / layout.tensor / len(_sharing(machines, layout)[0]))


def _sharing(machines: Machines, layout: Layout) -> tuple[range, ...]:
    """The ranks of a stage that share the parameters of a layer: one group for each part of a tensor."""
    ranks = layout.tensor * layout.replicas
    if layout.shards == "node":
        ranks = min(ranks, max(layout.tensor, machines.devices))
    return tuple(range(first, ranks, layout.tensor) for first in range(layout.tensor))


def _copies(machines: Machines, layout: Layout) -> tuple[range, ...]:
    """The ranks that keep the same shard: one group for each shard, none where the model is there once."""
    shards = layout.tensor * len(_sharing(machines, layout)[0])
    ranks = layout.tensor * layout.replicas
    return tuple(range(first, ranks, shards) for first in range(shards)) if ranks > shards else ()


@lru_cache(maxsize=4096)
def _together(cluster: Cluster, kind: str, groups: tuple[range, ...], numel: int) -> float:
    """A collective of all groups at once, for `numel` elements that each rank keeps."""
    shares = 1 if kind == "all_reduce" else len(groups[0])
    return together(_place(cluster, groups[-1][-1] + 1), kind, numel * shares * BYTES, groups, BYTES)


@lru_cache(maxsize=4096)
def _activations(cluster: Cluster, tensor: int, numel: int) -> float:
    """An all-reduce of activations among the ranks of a layer."""
    return together(_place(cluster, tensor), "all_reduce", numel * BYTES, [range(tensor)], BYTES)


@lru_cache(maxsize=64)
def _place(cluster: Cluster, ranks: int) -> Placement:
    return Placement(cluster, ranks)
