"""Pipeline parallelism: micro-batches flow through stages of the model on different workers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar

from geartrain.core.job_shape import JobShape
from geartrain.core.options.fields import Count
from geartrain.core.strategy import Paper, Requirements
from geartrain.strategies.model_parallel.layout.pipeline_actions import choose_num_microbatches
from geartrain.strategies.model_parallel.parallel import check_virtual_stages, limit_microbatches
from geartrain.strategies.model_parallel.preset import ParallelPreset
from geartrain.strategies.options import PipelineOptions

if TYPE_CHECKING:
    pass


@dataclass(frozen=True, kw_only=True)
class Pipeline(PipelineOptions, ParallelPreset):
    """Gives each worker a stage of the model, and passes activations forward and gradients back.

        gpipe         all forwards, then all backwards
        1f1b          forward and backward alternate, so that few micro-batches are in flight
        interleaved   1F1B with several model chunks per worker: a shorter bubble, more messages
        zero_bubble   1F1B with weight gradients deferred until the stage would be idle
        replicas      g <- all-reduce over the pipelines                     after backward, if there are several
        tied weights  g <- all-reduce over the stages that hold them         such as an LM head tied to the embedding
        w <- w - lr * g                                                      on each worker's stage

    Differs from the papers: nothing; it runs on PyTorch's `torch.distributed.pipelining`.

    Args:
        pp: number of stages per pipeline; 0: as many as the workers and blocks allow.
        num_microbatches: upper limit on the micro-batches per pipeline; the largest number that gives equal sizes is
            used.
        tp: tensor-parallel degree within a stage, as in `tensor_parallel`; 1: off.
        fsdp: shard each stage's parameters and optimizer state across the pipelines, as the `fsdp` strategy does.
            Parameters are all-gathered once per step.

    Costs, per worker and step: its stage's output activations and their gradients, for all samples; between C
    pipelines, 2 M/N (C - 1)/C for M bytes of gradients on N stages. Model state takes 1/N of the memory; with `fsdp`,
    optimizer state takes 1/(N C).

        step = (m + N - 1) (t_f + t_b) / N for m micro-batches, with interleaving m + (N - 1)/virtual_stages

    Here t_f + t_b is the whole model's forward and backward time for one micro-batch.

    Use it over slow links between nodes, for a model that does not fit on one device, with many micro-batches. The
    model is split where a single tensor passes from block to block, as between transformer layers.

    Example:
        >>> str(Pipeline(pp=4, schedule="gpipe"))
        'pipeline:pp=4,schedule=gpipe'

    Source: Huang and others, 2019, arXiv 1811.06965; Narayanan and others, 2021, arXiv 2104.04473; Qi and others, 2023,
    arXiv 2401.10241.
    """

    name: ClassVar[str] = "pipeline"
    summary = "pipeline parallel: each worker has a stage of the model (GPipe, 1F1B, interleaved, zero bubble)"
    paper: ClassVar[Paper] = Paper(
        title="Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM",
        authors="Deepak Narayanan and others",
        year=2021,
        venue="arXiv 2104.04473",
        section="section 2.2",
    )
    requirements = Requirements(sequential_model=True)

    pp: int = 0
    num_microbatches: Count = 8
    tp: Count = 1
    fsdp: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        check_virtual_stages(self.schedule, self.virtual_stages)

    def parallel_options(self, num_workers: int) -> dict[str, Any]:
        if num_workers == 1:
            return {"num_microbatches": 1}
        stages = self.num_stages(num_workers, max_stages=num_workers)
        options: dict[str, Any] = {"pp": stages, "dp_shard": 0 if self.fsdp else 1}
        if stages == 1:  # `Parallel` accepts a schedule only for a pipeline
            options.update(schedule="1f1b", virtual_stages=1)
        return options

    def num_stages(self, num_workers: int, max_stages: int) -> int:
        """Return the number of stages that the options imply, or else the most that divide the workers."""
        if self.pp:
            return self.pp
        if self.split_points:
            num_chunks = len(str(self.split_points).split("+")) + 1
            return max(1, num_chunks // self.virtual_stages)
        for stages in range(max_stages, 1, -1):
            if num_workers % (stages * self.tp) == 0:
                return stages
        return 1

    def resolve_options(self, job: JobShape) -> ParallelPreset:
        if job.num_workers == 1:
            return self
        resolved = replace(self, pp=self.num_stages(job.num_workers, max_stages=job.num_workers))
        samples = job.local_batch_sizes(resolved.data_shard)
        limit = limit_microbatches(self.num_microbatches, samples, job.task)
        count = choose_num_microbatches(self.schedule, resolved.pp, samples, limit)
        return ParallelPreset.resolve_options(replace(resolved, num_microbatches=count), job)
