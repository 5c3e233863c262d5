"""The layout of Megatron-LM: tensor, sequence, pipeline and data parallelism with a distributed optimizer."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar

from geartrain.common.errors import StrategyError
from geartrain.core.framework import FrameworkSpec
from geartrain.core.job_shape import JobShape
from geartrain.core.options.fields import Count
from geartrain.core.strategy import Paper
from geartrain.strategies.model_parallel.preset import ParallelPreset
from geartrain.strategies.options import PipelineOptions

if TYPE_CHECKING:
    pass

_MEGATRON_LM = FrameworkSpec("megatron")


@dataclass(frozen=True, kw_only=True)
class Megatron(PipelineOptions, ParallelPreset):
    """Combines tensor, sequence and pipeline parallelism with a sharded optimizer, as Megatron-LM does.

        pp    blocks of the model on different devices, micro-batches in 1F1B order
        tp    ranks that shard each linear layer, the embedding and the LM head
        dp    replicas on the remaining devices; they shard the optimizer state

    Differs from the paper: it trains with eager PyTorch kernels, in the task's precision. Predictions for `bf16_mixed`
    workloads assume the fused kernels of Megatron-LM and Transformer Engine.

    Args:
        tp: Megatron-LM's `--tensor-model-parallel-size`.
        pp: its `--pipeline-model-parallel-size`.
        ep: its `--expert-model-parallel-size`, a divisor of the number of replicas.
        microbatch_size: its `--micro-batch-size`, in samples; the number of micro-batches follows from the global
            batch.
        num_microbatches: replaces the number that follows from `microbatch_size`.
        framework: the training framework whose kernels and buffers a prediction assumes; "eager" for those that
            geartrain trains with.

    Costs, per worker and block: 10 collectives on the hidden states for each micro-batch, and finally 6 bytes per
    parameter between DP replicas. Memory: 6 + 12 / dp bytes per parameter.

    Use it for large transformers on nodes with fast links inside, or to predict a Megatron-LM run.

    Example:
        >>> str(Megatron(tp=8))
        'megatron:tp=8'

    Source: Narayanan and others, 2021, arXiv 2104.04473; Korthikanti and others, 2022, arXiv 2205.05198.
    """

    name: ClassVar[str] = "megatron"
    summary = "Megatron-LM's layout: tensor, sequence and pipeline parallel with a sharded optimizer"
    paper: ClassVar[Paper] = Paper(
        title="Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM",
        authors="Deepak Narayanan and others",
        year=2021,
        venue="arXiv 2104.04473",
    )

    tp: Count = 1
    pp: Count = 1
    ep: Count = 1
    microbatch_size: Count = 1
    num_microbatches: Count | None = None
    framework: FrameworkSpec = _MEGATRON_LM
    sequence_parallel: bool = True
    vocab_parallel: bool = True

    def parallel_options(self, num_workers: int) -> dict[str, Any]:
        return {
            "dp_shard": 0,
            "param_shard": "off",
            "grad_shard": "off",
            "sequence_parallel": self.sequence_parallel and self.tp > 1,
            "vocab_parallel": self.vocab_parallel and self.tp > 1,
        }

    def resolve_options(self, job: JobShape) -> ParallelPreset:
        _, num_replicas = self.data_shard(0, job.num_workers)
        per_pass = num_replicas * self.microbatch_size
        if job.batch % per_pass and not self.num_microbatches:
            raise StrategyError(
                f"megatron: a global batch of {job.batch} does not divide into micro-batches of {self.microbatch_size} "
                f"sample(s) on each data-parallel rank; give a multiple of {per_pass}"
            )
        resolved = replace(self, num_microbatches=self.num_microbatches or job.batch // per_pass)
        return ParallelPreset.resolve_options(resolved, job)
