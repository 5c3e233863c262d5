"""Analytical model of one fully sharded training step of a large language model.

    forward         G + (L - 1) max(F, G) + F                            the next all-gather overlaps compute
    backward        B + (L - 1) max(B, S) + S                            the previous reduce-scatter overlaps compute
    with reshard    max(B, G) + (L - 2) max(B, S + G) + max(B, S) + S    backward all-gathers again

F and B are a layer's forward and backward times, G its parameter all-gather and S its gradient reduce-scatter.
Collective times come from the standard model (`geartrain.perf.comm.transfer_times`). With TP degree m, each
data-parallel group is m times smaller and carries 1/m of the bytes, m groups share the links, and four activation
all-reduces per layer block compute. Pipeline parallelism splits the model into stages. Hybrid sharding all-gathers
within a node and all-reduces gradient shards between nodes.

Source: derived for the workload measured by Fernandez and others, 2024, arXiv 2411.13055. Simplifications: the
embedding and LM head are spread evenly over the layers, sends between stages take no time, a pipeline all-gathers once
per step, and only matmuls take compute time.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

from geartrain.common.errors import ConfigurationError
from geartrain.perf.cluster import Cluster, Placement
from geartrain.perf.comm.transfer_times import concurrent_collectives_time

ELEMENT_BYTES = 2  # parameters, gradients and activations are sent in bf16


@dataclass(frozen=True, kw_only=True)
class DecoderShape:
    """Dimensions of a Llama 2 style decoder: gated MLP, no biases, untied LM head.

    Args:
        num_layers, hidden_size, intermediate_size: Number of blocks, model dimension and MLP dimension.
        kv_size: Dimension of keys and values; below `hidden_size` with grouped-query attention.
        vocab_size: Vocabulary size.
    """

    num_layers: int
    hidden_size: int
    intermediate_size: int
    kv_size: int
    vocab_size: int = 32_000

    @property
    def parameters(self) -> int:
        """Number of weight-matrix parameters; normalization layers are ignored."""
        block = 2 * self.hidden_size * (self.hidden_size + self.kv_size) + 3 * self.hidden_size * self.intermediate_size
        return self.num_layers * block + 2 * self.vocab_size * self.hidden_size

    def flop_per_token(self, seq_len: int) -> float:
        """Return forward and backward FLOPs per token: 6 N + 12 * num_layers * hidden_size * seq_len."""
        return 6.0 * self.parameters + 12.0 * self.num_layers * self.hidden_size * seq_len


SIZES: Mapping[str, DecoderShape] = {
    "1b": DecoderShape(num_layers=22, hidden_size=2048, intermediate_size=5632, kv_size=2048),
    "7b": DecoderShape(num_layers=32, hidden_size=4096, intermediate_size=11_008, kv_size=4096),
    "13b": DecoderShape(num_layers=40, hidden_size=5120, intermediate_size=13_824, kv_size=5120),
    "70b": DecoderShape(num_layers=80, hidden_size=8192, intermediate_size=28_672, kv_size=1024),
}
"""Shapes of Llama 2 (Touvron et al. 2023, arXiv 2307.09288); it has none of 1 billion, whose shape is chosen."""


@dataclass(frozen=True, kw_only=True)
class TrainingHardware:
    """A cluster together with the matmul efficiency of its devices.

    Attributes:
        cluster: Homogeneous cluster with any number of nodes.
        efficiency: Fraction of peak FLOP/s that matmuls achieve.
    """

    cluster: Cluster
    efficiency: float = 1.0

    @property
    def peak(self) -> float:
        """Dense half-precision FLOP per second of a device."""
        flops = self.cluster.nodes[0].device.flops
        return max(rate for dtype, rate in flops.items() if dtype in ("bf16", "fp16"))

    @property
    def devices_per_node(self) -> int:
        """Number of devices in each node."""
        return self.cluster.nodes[0].devices_per_node


@dataclass(frozen=True, kw_only=True)
class ShardedLayout:
    """The parallelism degrees and sharding policy of a model.

    Args:
        ranks: World size. There are ranks / (tensor * pipeline) DP replicas.
        tensor, pipeline: degrees of tensor and of pipeline parallelism.
        reshard: Whether to free unsharded parameters after forward and all-gather them again in backward.
        shards: "all" shards across all DP ranks; "node" shards within a node and replicates across nodes.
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
    """Breakdown of a sharded step in seconds: `compute`, `exposed` and `bubble` sum to `time`.

    Attributes:
        compute: Compute time.
        exposed: Time blocked on communication.
        bubble: Pipeline bubble.
        communication: Total time of all collectives, exposed or overlapped.
        tokens: Tokens per step.
        mfu: Model FLOPs utilization.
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
    """Compute and communication times of one layer, in seconds.

    Attributes:
        forward, backward: Compute plus TP all-reduces of activations.
        compute: Forward and backward compute only.
        gather, scatter: Parameter all-gather and gradient reduce-scatter.
    """

    forward: float
    backward: float
    compute: float
    gather: float
    scatter: float


def sharded_step(
    model: DecoderShape, machines: TrainingHardware, layout: ShardedLayout, *, batch: float, seq_len: int = 4096
) -> ShardedStep:
    """Estimate the time breakdown of one sharded training step.

    Args:
        batch: Global batch size in sequences.
        seq_len: Tokens per sequence.
    """
    stages, layers = layout.pipeline, model.num_layers // layout.pipeline
    if model.num_layers % stages or layers < 2:
        raise ConfigurationError(f"{model.num_layers} layers cannot be cut into {stages} stages of two layers or more")
    per_layer = layer_times(model, machines, layout, batch=batch, seq_len=seq_len)
    time = _forward_time(per_layer, layers) + _backward_time(per_layer, layers, layout.reshard)
    compute = layers * per_layer.compute
    samples = batch / layout.replicas
    bubble = (stages - 1) / max(1.0, samples) * layers * (per_layer.forward + per_layer.backward)
    gathers = 2 if layout.reshard else 1
    activations = layers * (per_layer.forward + per_layer.backward - per_layer.compute)
    total = time + bubble
    tokens = batch * seq_len
    return ShardedStep(
        time=total,
        compute=compute,
        exposed=time - compute,
        bubble=bubble,
        communication=layers * (gathers * per_layer.gather + per_layer.scatter) + activations,
        tokens=tokens,
        mfu=model.flop_per_token(seq_len) * tokens / (layout.ranks * machines.peak * total),
    )


def _forward_time(per_layer: LayerTimes, layers: int) -> float:
    return per_layer.gather + (layers - 1) * max(per_layer.forward, per_layer.gather) + per_layer.forward


def _backward_time(per_layer: LayerTimes, layers: int, reshard: bool) -> float:
    if not reshard:
        return per_layer.backward + (layers - 1) * max(per_layer.backward, per_layer.scatter) + per_layer.scatter
    middle = (layers - 2) * max(per_layer.backward, per_layer.scatter + per_layer.gather)
    return (
        max(per_layer.backward, per_layer.gather)
        + middle
        + max(per_layer.backward, per_layer.scatter)
        + per_layer.scatter
    )


def layer_times(
    model: DecoderShape, machines: TrainingHardware, layout: ShardedLayout, *, batch: float, seq_len: int
) -> LayerTimes:
    """Estimate the compute and communication times of one layer."""
    tokens = batch / layout.replicas * seq_len
    flop = model.flop_per_token(seq_len) / model.num_layers * tokens / layout.tensor
    compute = flop / (machines.peak * machines.efficiency)
    activations = 2 * _tp_all_reduce_time(machines.cluster, layout.tensor, round(tokens * model.hidden_size))
    numel, shard_groups = shard_numel(model, machines, layout), _shard_groups(machines, layout)
    gather, scatter = (
        _concurrent_collective_time(machines.cluster, kind, shard_groups, numel)
        for kind in ("all_gather", "reduce_scatter")
    )
    replica_groups = _replica_groups(machines, layout)
    return LayerTimes(
        forward=compute / 3 + activations,
        backward=compute * 2 / 3 + activations,
        compute=compute,
        gather=gather,
        scatter=scatter
        + (
            _concurrent_collective_time(machines.cluster, "all_reduce", replica_groups, numel)
            if replica_groups
            else 0.0
        ),
    )


def shard_numel(model: DecoderShape, machines: TrainingHardware, layout: ShardedLayout) -> int:
    """Return the number of elements in one rank's shard of a layer."""
    return round(model.parameters / model.num_layers / layout.tensor / len(_shard_groups(machines, layout)[0]))


def _shard_groups(machines: TrainingHardware, layout: ShardedLayout) -> tuple[range, ...]:
    """Return the rank groups of a stage across which a layer is sharded, one per TP rank."""
    ranks = layout.tensor * layout.replicas
    if layout.shards == "node":
        ranks = min(ranks, max(layout.tensor, machines.devices_per_node))
    return tuple(range(first, ranks, layout.tensor) for first in range(layout.tensor))


def _replica_groups(machines: TrainingHardware, layout: ShardedLayout) -> tuple[range, ...]:
    """Return the groups of ranks that hold the same shard; empty if nothing is replicated."""
    shards = layout.tensor * len(_shard_groups(machines, layout)[0])
    ranks = layout.tensor * layout.replicas
    return tuple(range(first, ranks, shards) for first in range(shards)) if ranks > shards else ()


@lru_cache(maxsize=4096)
def _concurrent_collective_time(cluster: Cluster, kind: str, groups: tuple[range, ...], numel: int) -> float:
    """Return the seconds of a collective run by all groups at once, on shards of `numel` elements."""
    num_shards = 1 if kind == "all_reduce" else len(groups[0])
    return concurrent_collectives_time(
        _placement(cluster, groups[-1][-1] + 1), kind, numel * num_shards * ELEMENT_BYTES, groups, ELEMENT_BYTES
    )


@lru_cache(maxsize=4096)
def _tp_all_reduce_time(cluster: Cluster, tensor: int, numel: int) -> float:
    """Return the seconds of an activation all-reduce within a TP group."""
    return concurrent_collectives_time(
        _placement(cluster, tensor), "all_reduce", numel * ELEMENT_BYTES, [range(tensor)], ELEMENT_BYTES
    )


@lru_cache(maxsize=64)
def _placement(cluster: Cluster, ranks: int) -> Placement:
    return Placement(cluster, ranks)
