"""Describes work that a strategy reports to the timing hooks. Only the simulator converts it to seconds."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class EmbeddingLookup:
    """The access pattern of a kernel that reads an embedding table.

    Attributes:
        rows, width: Number of embeddings and embedding dimension.
        per_sample: Number of lookups per sample.
        skew: Zipf exponent of the row popularity; 0 means uniform.
    """

    rows: int
    width: int
    per_sample: float
    skew: float = 0.0


@dataclass(frozen=True, slots=True)
class OpCost:
    """The FLOPs, memory traffic and launches of one kernel or a sequence of kernels.

    Attributes:
        name: Label in the timeline, e.g. "aten.mm".
        flop: Floating-point operations.
        nbytes: Device-memory traffic in bytes.
        dtype: Compute dtype, a key of `Device.flops`.
        num_kernels: Number of kernel launches.
        key: `(operator, shapes, dtypes)` for lookup in a timing table, or None.
        kernels: Costs of the individual kernels, if known. Only per-kernel compute models use them.
        lookup: Embedding access pattern, with the total number of lookups in `per_sample`.
        causal: Whether the kernel is fused attention with a causal mask. `flop` includes the masked scores.
        fixed_seconds: A time that simulations use instead of an estimate, such as that of concurrent kernels.
    """

    name: str
    flop: float
    nbytes: float
    dtype: str = "fp32"
    num_kernels: int = 1
    key: Any = None
    kernels: tuple[OpCost, ...] = field(default=(), hash=False)
    lookup: EmbeddingLookup | None = None
    causal: bool = False
    fixed_seconds: float | None = None


HOST_COPY_OP = "copy between device and host"
HOST_UPDATE_OP = "update on the host"
HOST_GATHER_OP = "gather on the host"
DISK_OP = "transfer between host and disk"


def host_device_copy_cost(nbytes: int) -> OpCost:
    """Return the cost of copying `nbytes` bytes between a device and its host."""
    return OpCost(HOST_COPY_OP, flop=0.0, nbytes=nbytes)


def disk_transfer_cost(nbytes: int) -> OpCost:
    """Return the cost of reading or writing `nbytes` bytes on the host's disk."""
    return OpCost(DISK_OP, flop=0.0, nbytes=nbytes)


def host_memory_copy_cost(nbytes: int) -> OpCost:
    """Return the cost of copying `nbytes` bytes within host memory, such as scattered rows into one buffer."""
    return OpCost(HOST_GATHER_OP, flop=0.0, nbytes=2 * nbytes)


def host_optimizer_step_cost(nbytes: float, state: float) -> OpCost:
    """Return the cost of an optimizer step on the host for `nbytes` bytes of parameters.

    Args:
        state: Optimizer state bytes per parameter byte.
    """
    return OpCost(HOST_UPDATE_OP, flop=0.0, nbytes=nbytes * (3 + 2 * state))
