"""The three stages of ZeRO, which shard optimizer state, then gradients, then parameters."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from geartrain.perf.layout import ActivationCheckpoint, FloatDtype
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.model_parallel.fsdp import FSDP
from geartrain.strategies.model_parallel.preset import ParallelPreset
from geartrain.training.core.strategy import Equivalence, Paper
from geartrain.training.core.strategy_options import Count


@dataclass(frozen=True, kw_only=True)
class ZeRO1(ParallelPreset):
    """Shards the optimizer state and master weights over the data-parallel workers.

        w <- all-gather                 once per step
        g <- reduce-scatter             after the last micro-batch

    Differs from the paper: updated parameters are all-gathered during the next forward pass, not after the update.

    Args:
        dp_shard: number of workers that share one copy of the sharded state; 0: all.
        prefetch: number of blocks that are all-gathered ahead.
        param_dtype: dtype in which parameters are gathered and used; none: their own.
        reduce_dtype: dtype in which gradients are reduced; none: that of the master weights.
        tp: tensor-parallel degree, as in `tensor_parallel`.
        num_microbatches: number of gradient accumulation steps.
        cpu_offload: keep the shards in host memory and step the optimizer there.
        activation_offload: keep the inputs that `activation_checkpoint=full` saves in host memory.
        nvme_path: with `cpu_offload`, keep the optimizer state in memory-mapped files in this folder.
        delayed_update: with `cpu_offload`, step the optimizer during the next step, which changes the result.
        sequence_parallel: also split the sequence over `tp` between attention and MLP.
        vocab_parallel: also split the embedding, the LM head and the loss over `tp`.
        activation_checkpoint: recompute each layer in backward; "selective" keeps the outputs of matmuls.

    Costs, per worker and step: the traffic of `ddp`, and 1/S of its optimizer state on S workers.

    Use it if parameters and gradients fit on one device, but the optimizer state does not.

    Example:
        >>> str(ZeRO1(dp_shard=8))
        'zero1:dp_shard=8'

    Source: Rajbhandari and others, 2019, arXiv 1910.02054, section 5.
    """

    name = "zero1"
    paper = Paper(
        title="ZeRO: Memory Optimizations Toward Training Trillion Parameter Models",
        authors="Samyam Rajbhandari, Jeff Rasley, Olatunji Ruwase, Yuxiong He",
        year=2019,
        venue="arXiv 1910.02054",
        section="section 5",
    )

    dp_shard: int = 0
    prefetch: Count = 1
    param_dtype: FloatDtype | None = None
    reduce_dtype: FloatDtype | None = None
    tp: Count = 1
    num_microbatches: Count = 1
    cpu_offload: bool = False
    activation_offload: bool = False
    nvme_path: str | None = None
    delayed_update: bool = False
    sequence_parallel: bool = False
    vocab_parallel: bool = False
    activation_checkpoint: ActivationCheckpoint = "none"

    def parallel_options(self, num_workers: int) -> dict[str, Any]:
        return {"param_shard": "off", "grad_shard": "off"}

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(ZeRO1(num_microbatches=2), "close", DDP()),)


@dataclass(frozen=True, kw_only=True)
class ZeRO2(ZeRO1):
    """Shards the gradients, optimizer state and master weights over the data-parallel workers.

        w <- all-gather                 once per step
        g <- g + reduce-scatter         after each micro-batch

    Differs from the paper: updated parameters are all-gathered during the next forward pass, not after the update.

    Args:
        dp_shard: number of workers that share one copy of the sharded state; 0: all.
        prefetch: number of blocks that are all-gathered ahead.
        param_dtype: dtype in which parameters are gathered and used; none: their own.
        reduce_dtype: dtype in which gradients are reduced; none: that of the master weights.
        tp: tensor-parallel degree, as in `tensor_parallel`.
        num_microbatches: number of gradient accumulation steps.
        cpu_offload: keep the shards in host memory and step the optimizer there.
        activation_offload: keep the inputs that `activation_checkpoint=full` saves in host memory.
        nvme_path: with `cpu_offload`, keep the optimizer state in memory-mapped files in this folder.
        delayed_update: with `cpu_offload`, step the optimizer during the next step, which changes the result.
        sequence_parallel: also split the sequence over `tp` between attention and MLP.
        vocab_parallel: also split the embedding, the LM head and the loss over `tp`.
        activation_checkpoint: recompute each layer in backward; "selective" keeps the outputs of matmuls.

    Costs, per worker and step: one all-gather of the model, and one reduce-scatter per micro-batch.

    Use it with gradient accumulation, if only the parameters fit on one device. With one micro-batch it is `zero1`.

    Example:
        >>> str(ZeRO2(dp_shard=8))
        'zero2:dp_shard=8'

    Source: Rajbhandari and others, 2019, arXiv 1910.02054, section 5.
    """

    name = "zero2"

    def parallel_options(self, num_workers: int) -> dict[str, Any]:
        return {"param_shard": "off"}

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(ZeRO2(num_microbatches=2), "close", DDP()),)


@dataclass(frozen=True, kw_only=True)
class ZeRO3(FSDP):
    """Shards parameters, gradients and optimizer state, exactly as `fsdp` does.

        w <- all-gather                 before each forward and backward of a block
        g <- g + reduce-scatter         after each micro-batch

    Differs from the paper: each parameter is sharded by rows and all-gathered, not broadcast by its owner.

    Args:
        dp_shard: number of workers that share one copy of the sharded state; 0: all.
        reshard_after_forward: free a block after its forward and all-gather it again in backward.
        prefetch: number of blocks that are all-gathered ahead.
        param_dtype: dtype in which parameters are gathered and used; none: their own.
        reduce_dtype: dtype in which gradients are reduced; none: that of the master weights.
        tp: tensor-parallel degree, as in `tensor_parallel`.
        num_microbatches: number of gradient accumulation steps.
        cpu_offload: keep the shards in host memory and step the optimizer there.
        activation_offload: keep the inputs that `activation_checkpoint=full` saves in host memory.
        nvme_path: with `cpu_offload`, keep the optimizer state in memory-mapped files in this folder.
        delayed_update: with `cpu_offload`, step the optimizer during the next step, which changes the result.
        sequence_parallel: also split the sequence over `tp` between attention and MLP.
        vocab_parallel: also split the embedding, the LM head and the loss over `tp`.
        activation_checkpoint: recompute each layer in backward; "selective" keeps the outputs of matmuls.

    Costs, per worker and step: those of `fsdp`.

    Use it if the parameters do not fit on one device.

    Example:
        >>> str(ZeRO3(dp_shard=8))
        'zero3:dp_shard=8'

    Source: Rajbhandari and others, 2019, arXiv 1910.02054, section 5.
    """

    name = "zero3"
    paper = ZeRO1.paper

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(ZeRO3(num_microbatches=2), "close", DDP()),)
