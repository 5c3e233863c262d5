"""Pipeline parallelism: micro-batches flow through stages of the model on different workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from geartrain.common.errors import StrategyError
from geartrain.distributed import cost_terms
from geartrain.distributed.parallel.graph.pipeline import Pipelines, pipeline_cost
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel, step_times
from geartrain.perf.graph.partition import balance_chunks
from geartrain.perf.graph.schedule_actions import (
    PipelineLayout,
    PipelineScheduleName,
    choose_num_microbatches,
)
from geartrain.perf.step_cost import Cost
from geartrain.perf.workload.spec import UNUSED, Workload
from geartrain.perf.workload.stages import as_block_chain, layers_by_block
from geartrain.perf.workload.tp_sharding import shard_workload, with_block_local_tp_pairs
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.core.context import Context
from geartrain.training.core.options import Count
from geartrain.training.core.strategy import Equivalence, Paper, Requirements, Roles, SearchSpace, Strategy
from geartrain.training.core.task_worker import TaskWorker
from geartrain.training.core.worker import Worker
from geartrain.training.task.definition import Task


@dataclass(frozen=True, kw_only=True)
class Pipeline(Strategy):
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
        schedule: see above.
        virtual_stages: model chunks per worker, 2 or more with `interleaved`.
        blocks_per_stage: number of blocks in each (virtual) stage, like 5+6+6+5; none: balance the work.
        tp: tensor-parallel degree within a stage, as in `tensor_parallel`; 1: off.
        fsdp: shard each stage's parameters and optimizer state across the pipelines, as the `fsdp` strategy does.
            Parameters are all-gathered once per step.

    Costs, per worker and step: its stage's output activations and their gradients, for all samples; between C
    pipelines, 2 M/N (C - 1)/C for M bytes of gradients on N stages. Model state takes 1/N of the memory; with `fsdp`,
    optimizer state takes 1/(N C).

        cycle = (m + N - 1) (t_f + t_b) / N for m micro-batches, with interleaving m + (N - 1)/virtual_stages

    Use it over slow links between nodes, for a model that does not fit on one device, with many micro-batches. The
    model is split where a single tensor passes from block to block, as between transformer layers.

    Example:
        >>> str(Pipeline(pp=4, schedule="gpipe"))
        'pipeline:pp=4,schedule=gpipe'

    Source: Huang and others, 2019, arXiv 1811.06965; Narayanan and others, 2021, arXiv 2104.04473; Qi and others, 2023,
    arXiv 2401.10241.
    """

    name: ClassVar[str] = "pipeline"
    paper: ClassVar[Paper] = Paper(
        title="Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM",
        authors="Deepak Narayanan and others",
        year=2021,
        venue="arXiv 2104.04473",
        section="section 2.2",
    )
    requirements: ClassVar[Requirements] = Requirements(sequential_model=True)
    attach_unsupported_reason: ClassVar[str] = "each worker holds a stage of the model; a loop calls all of it"
    search_space: ClassVar[SearchSpace] = {
        "tp": ("4", "8"),
        "fsdp": ("true", "false"),
        "pp": ("2", "4", "8", "16"),
        "num_microbatches": ("8", "16", "32", "64"),
        "schedule": ("1f1b", "zero_bubble"),
    }

    pp: int = 0
    num_microbatches: Count = 8
    schedule: PipelineScheduleName = "1f1b"
    virtual_stages: Count = 1
    blocks_per_stage: str | None = None
    tp: Count = 1
    fsdp: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if (self.virtual_stages > 1) != (self.schedule == "interleaved"):
            raise StrategyError(
                f"pipeline: virtual_stages={self.virtual_stages} with schedule={self.schedule}: "
                f"an interleaved schedule has 2 or more "
                "pieces of the model on each worker, the others have one"
            )
        if self.blocks_per_stage is not None and not all(
            size.isdigit() and int(size) for size in self.blocks_per_stage.split("+")
        ):
            raise StrategyError(
                f"pipeline: blocks_per_stage={self.blocks_per_stage} is no list of numbers of parts; "
                f"write it like 5+6+6+5"
            )

    def roles(self, num_workers: int) -> Roles:
        if num_workers > 1 and num_workers % (max(self.pp, 1) * self.tp):
            tp_text = f" with tp={self.tp} workers each" if self.tp > 1 else ""
            raise StrategyError(
                f"pipeline: {num_workers} workers make no whole pipelines of pp={self.pp}{tp_text}; "
                "give a divisor of their number, or pp=0"
            )
        return Roles()

    def resolve_options(
        self, workload: Workload | None, placement: Placement, batch: int, compute_model: ComputeModel = ROOFLINE
    ) -> Strategy:
        workers = placement.num_workers
        self.roles(workers)
        if workers == 1:
            return self
        if workload is None:
            raise StrategyError(
                "pipeline cuts a model into stages, so it must know the model; give a task or a workload"
            )
        workload = as_block_chain(workload, allow_tied=True)
        num_blocks = len(workload.blocks)
        used = (parameter.name for layer in workload.layers if layer.name != UNUSED for parameter in layer.parameters)
        if unassigned := [name for name in used if not any(block.contains(name) for block in workload.blocks)]:
            raise StrategyError(
                f"pipeline cuts a model between its submodules, and {unassigned[0]} of {workload.name} is in none of "
                "them; make it part of one"
            )
        max_stages = min(workers // self.tp, num_blocks // self.virtual_stages)
        valid_stage_counts = [count for count in range(1, max_stages + 1) if workers % (count * self.tp) == 0]
        stages = self.pp or max(valid_stage_counts, default=0)
        if stages not in valid_stage_counts:
            raise StrategyError(
                f"pipeline: {workload.name} has {num_blocks} part(s) "
                "between which one tensor is handed on, too few for "
                f"{stages or workers} stage(s) of {self.virtual_stages} piece(s); give fewer stages"
            )
        blocks_per_stage = self.blocks_per_stage or "+".join(
            map(str, self._balanced_split(workload, placement, stages, compute_model))
        )
        if (
            sum(map(int, blocks_per_stage.split("+"))) != num_blocks
            or len(blocks_per_stage.split("+")) != stages * self.virtual_stages
        ):
            raise StrategyError(
                f"pipeline: blocks_per_stage={blocks_per_stage} does not make "
                f"{stages * self.virtual_stages} piece(s) of {num_blocks} "
                f"part(s)"
            )
        resolved = replace(self, pp=stages, blocks_per_stage=blocks_per_stage)
        samples = cost_terms.local_batch_sizes(placement, batch, resolved.data_shard)
        return replace(
            resolved, num_microbatches=choose_num_microbatches(self.schedule, stages, samples, self.num_microbatches)
        )

    def _balanced_split(self, workload: Workload, place: Placement, stages: int, model: ComputeModel) -> Sequence[int]:
        """Return the number of blocks per model chunk that balances the compute time."""
        times = step_times(shard_workload(with_block_local_tp_pairs(workload), self.tp), place.device(0), 1, model)
        layers = layers_by_block(workload)
        work = [sum(times.forward[place] + times.backward[place] for place in part) for part in layers]
        return balance_chunks(work, stages * self.virtual_stages)

    def _layout(self) -> PipelineLayout:
        assert self.blocks_per_stage is not None, "it was planned"
        sizes = tuple(map(int, self.blocks_per_stage.split("+")))
        # With fewer micro-batches than stages, 1F1B reduces to GPipe, and PyTorch requires that schedule.
        too_few_microbatches = self.schedule == "1f1b" and self.num_microbatches < self.pp
        schedule: PipelineScheduleName = "gpipe" if too_few_microbatches else self.schedule
        return PipelineLayout(
            blocks_per_chunk=sizes,
            pp=self.pp,
            num_microbatches=self.num_microbatches,
            schedule=schedule,
            tp=self.tp,
            fsdp=self.fsdp,
        )

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        num_replicas = max(1, num_workers // (self.pp * self.tp or num_workers))
        return rank // self.tp % num_replicas, num_replicas

    def bind(self, ctx: Context, task: Task) -> Worker:
        if ctx.num_workers == 1:
            return TaskWorker(ctx, task, Single().attach)
        if self.blocks_per_stage is None:
            raise StrategyError(
                "pipeline is bound without blocks_per_stage, which needs the model and the batch.\n"
                "  bind strategy.planned(task_workload(task), placement, batch), the same on all ranks"
            )
        # Import lazily: these take as long to load as PyTorch itself.
        from geartrain.distributed.parallel.apply.pipeline import PipelineStageWorker
        from geartrain.distributed.parallel.replay.pipeline import StagedShapes

        return (StagedShapes if ctx.meta else PipelineStageWorker)(ctx, task, self._layout())

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(Pipeline(), "equals", Single(), num_workers=1),
            Equivalence(Pipeline(pp=2), "close", Synchronous(), num_workers=2, tolerance=1e-5),
            Equivalence(Pipeline(pp=2, fsdp=True), "close", Pipeline(pp=2), num_workers=4, tolerance=1e-6),
        )

    def cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = ROOFLINE
    ) -> Cost:
        if placement.num_workers == 1:
            return Single().cost(workload, placement, batch, compute_model)
        resolved = self.resolve_options(workload, placement, batch, compute_model)
        assert isinstance(resolved, Pipeline)
        return pipeline_cost(
            Pipelines(as_block_chain(workload, allow_tied=True), placement, batch, compute_model, resolved._layout())
        )
