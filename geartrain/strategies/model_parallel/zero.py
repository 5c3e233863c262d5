"""The three stages of ZeRO, which shard optimizer state, then gradients, then parameters."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from geartrain.core.strategy import Paper
from geartrain.strategies.model_parallel.fsdp import FSDP
from geartrain.strategies.model_parallel.preset import ShardedPreset


@dataclass(frozen=True, kw_only=True)
class ZeRO1(ShardedPreset):
    """Shards the optimizer state and master weights over the data-parallel workers.

        w <- all-gather                 once per step
        g <- reduce-scatter             after the last micro-batch

    Differs from the paper: updated parameters are all-gathered during the next forward pass, not after the update.

    Costs, per worker and step: the traffic of `ddp`, and 1/S of its optimizer state on S workers.

    Use it if parameters and gradients fit on one device, but the optimizer state does not.

    Example:
        >>> str(ZeRO1(dp_shard=8))
        'zero1:dp_shard=8'

    Source: Rajbhandari and others, 2019, arXiv 1910.02054, section 5.
    """

    name = "zero1"
    summary = "data parallel with sharded optimizer state"
    paper = Paper(
        title="ZeRO: Memory Optimizations Toward Training Trillion Parameter Models",
        authors="Samyam Rajbhandari, Jeff Rasley, Olatunji Ruwase, Yuxiong He",
        year=2019,
        venue="arXiv 1910.02054",
        section="section 5",
    )

    def parallel_options(self, num_workers: int) -> dict[str, Any]:
        return {"param_shard": "off", "grad_shard": "off"}


@dataclass(frozen=True, kw_only=True)
class ZeRO2(ZeRO1):
    """Shards the gradients, optimizer state and master weights over the data-parallel workers.

        w <- all-gather                 once per step
        g <- g + reduce-scatter         after each micro-batch

    Differs from the paper: updated parameters are all-gathered during the next forward pass, not after the update.

    Costs, per worker and step: one all-gather of the model, and one reduce-scatter per micro-batch.

    Use it with gradient accumulation, if only the parameters fit on one device. With one micro-batch it is `zero1`.

    Example:
        >>> str(ZeRO2(dp_shard=8))
        'zero2:dp_shard=8'

    Source: Rajbhandari and others, 2019, arXiv 1910.02054, section 5.
    """

    name = "zero2"
    summary = "data parallel with sharded gradients and optimizer state"

    def parallel_options(self, num_workers: int) -> dict[str, Any]:
        return {"param_shard": "off"}


@dataclass(frozen=True, kw_only=True)
class ZeRO3(FSDP):
    """Shards parameters, gradients and optimizer state, exactly as `fsdp` does.

        w <- all-gather                 before each forward and backward of a block
        g <- g + reduce-scatter         after each micro-batch

    Differs from the paper: each parameter is sharded by rows and all-gathered, not broadcast by its owner.

    Costs, per worker and step: those of `fsdp`.

    Use it if the parameters do not fit on one device.

    Example:
        >>> str(ZeRO3(dp_shard=8))
        'zero3:dp_shard=8'

    Source: Rajbhandari and others, 2019, arXiv 1910.02054, section 5.
    """

    name = "zero3"
    summary = "data parallel with sharded parameters, gradients and optimizer state (fsdp)"
    paper = ZeRO1.paper
