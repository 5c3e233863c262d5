"""Pipeline: stages of the model on different workers, micro-batches one after another through all of them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from geartrain.common.errors import StrategyError
from geartrain.distributed import cost_terms
from geartrain.distributed.parallel.graph.pipeline import Pipelines, pipeline_cost
from geartrain.distributed.parallel.schedule_actions import Schedule, Staging, micro_batches_for
from geartrain.distributed.parallel.uneven.partitioner import even_pieces
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel, step_times
from geartrain.perf.step_cost import Cost
from geartrain.perf.workload.spec import UNUSED, Workload
from geartrain.perf.workload.split import cuttable, split_workload
from geartrain.perf.workload.stages import chain, layers_of_parts
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.core.context import Context
from geartrain.training.core.options import Count
from geartrain.training.core.strategy import Equivalence, Needs, Paper, Roles, Searched, Strategy
from geartrain.training.core.task_worker import TaskWorker
from geartrain.training.core.worker import Task, Worker


@dataclass(frozen=True, kw_only=True)
class Pipeline(Strategy):
    """Each worker has a stage of the model; what it computes for a micro-batch goes to the next stage, and back.

        gpipe         all forwards, then all backwards
        1f1b          forward and backward in turn, so that few micro-batches are under way
        interleaved   the same with several pieces of the model on each worker: a shorter bubble, more messages
        zero_bubble   the same with gradients of weights put off to when a stage would stand still
        copies        g <- sum over pipelines of their gradients             after backward, where there are several
        ties          g <- sum over stages that have a copy of a parameter   as where scores are the embedding
        w <- w - lr * g                                                      on each worker's stage

    Differs from the papers: nothing; it runs on PyTorch's `torch.distributed.pipelining`.

    Args:
        stages: of a pipeline, which share one copy of the model; 0: as many as there are workers and parts.
        micro_batches: of a pipeline's samples, at most; the largest number that makes equal ones is taken.
        schedule: see above.
        chunks: pieces of the model on each worker, 2 or more with `interleaved`.
        cut: parts of the model in each piece, like 5+6+6+5; none: about the same work in all.
        tensor: neighbours that share the linear maps of a stage, as in `tensor_parallel`; 1: each has whole ones.
        shard: pipelines share parameters and optimizer state of a stage, as in `fsdp`. They are gathered once a step.

    Costs, per worker and step: what its stage hands on and takes back, for all samples; between C pipelines
    2 M/N (C - 1)/C for M bytes of gradients on N stages. Memory for states is 1/N; with `shard` the optimizer's is
    1/(N C).

        cycle = (m + N - 1) (t_f + t_b) / N for m micro-batches, with interleaving m + (N - 1)/chunks

    Use it over slow wires between nodes, for a model that does not fit into one device, with many micro-batches. A
    model is cut where one tensor goes from block to block, as between the layers of a transformer.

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
        where="arXiv 2104.04473",
        part="section 2.2",
    )
    needs: ClassVar[Needs] = Needs(ordered_model=True)
    no_loop: ClassVar[str] = "each worker holds a stage of the model; a loop calls all of it"
    searched: ClassVar[Searched] = {
        "tp": ("4", "8"),
        "fsdp": ("true", "false"),
        "pp": ("2", "4", "8", "16"),
        "num_microbatches": ("8", "16", "32", "64"),
        "schedule": ("1f1b", "zero_bubble"),
    }

    pp: int = 0
    num_microbatches: Count = 8
    schedule: Schedule = "1f1b"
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
            each = f" with tp={self.tp} workers each" if self.tp > 1 else ""
            raise StrategyError(
                f"pipeline: {num_workers} workers make no whole pipelines of pp={self.pp}{each}; "
                "give a divisor of their number, or pp=0"
            )
        return Roles()

    def planned(
        self, workload: Workload | None, place: Placement, batch: int, model: ComputeModel = ROOFLINE
    ) -> Strategy:
        workers = place.num_workers
        self.roles(workers)
        if workers == 1:
            return self
        if workload is None:
            raise StrategyError(
                "pipeline cuts a model into stages, so it must know the model; give a task or a workload"
            )
        workload = chain(workload, ties=True)
        parts = len(workload.parts)
        used = (one.name for layer in workload.layers if layer.name != UNUSED for one in layer.parameters)
        if homeless := [name for name in used if not any(part.holds(name) for part in workload.parts)]:
            raise StrategyError(
                f"pipeline cuts a model between its submodules, and {homeless[0]} of {workload.name} is in none of "
                "them; make it part of one"
            )
        most = min(workers // self.tp, parts // self.virtual_stages)
        fitting = [count for count in range(1, most + 1) if workers % (count * self.tp) == 0]
        stages = self.pp or max(fitting, default=0)
        if stages not in fitting:
            raise StrategyError(
                f"pipeline: {workload.name} has {parts} part(s) between which one tensor is handed on, too few for "
                f"{stages or workers} stage(s) of {self.virtual_stages} piece(s); give fewer stages"
            )
        cut = self.blocks_per_stage or "+".join(map(str, self._even(workload, place, stages, model)))
        if sum(map(int, cut.split("+"))) != parts or len(cut.split("+")) != stages * self.virtual_stages:
            raise StrategyError(
                f"pipeline: blocks_per_stage={cut} does not make {stages * self.virtual_stages} piece(s) of {parts} "
                f"part(s)"
            )
        found = replace(self, pp=stages, blocks_per_stage=cut)
        samples = cost_terms.shares(place, batch, found.data_shard)
        return replace(found, num_microbatches=micro_batches_for(self.schedule, stages, samples, self.num_microbatches))

    def _even(self, workload: Workload, place: Placement, stages: int, model: ComputeModel) -> Sequence[int]:
        """Parts of each piece, about the same work in all."""
        times = step_times(split_workload(cuttable(workload), self.tp), place.device(0), 1, model)
        layers = layers_of_parts(workload)
        work = [sum(times.forward[place] + times.backward[place] for place in part) for part in layers]
        return even_pieces(work, stages * self.virtual_stages)

    def _staging(self) -> Staging:
        assert self.blocks_per_stage is not None, "it was planned"
        sizes = tuple(map(int, self.blocks_per_stage.split("+")))
        # With fewer micro-batches than stages, 1F1B is all forwards, then all backwards; PyTorch wants it called so.
        few = self.schedule == "1f1b" and self.num_microbatches < self.pp
        schedule: Schedule = "gpipe" if few else self.schedule
        return Staging(
            sizes=sizes,
            stages=self.pp,
            micro_batches=self.num_microbatches,
            schedule=schedule,
            tensor=self.tp,
            shard=self.fsdp,
        )

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        copies = max(1, num_workers // (self.pp * self.tp or num_workers))
        return rank // self.tp % copies, copies

    def bind(self, ctx: Context, task: Task) -> Worker:
        if ctx.num_workers == 1:
            return TaskWorker(ctx, task, Single().attach)
        if self.blocks_per_stage is None:
            raise StrategyError(
                "pipeline is bound without blocks_per_stage, which needs the model and the batch.\n"
                "  bind strategy.planned(task_workload(task), placement, batch), the same on all ranks"
            )
        # Here, as they take as long to load as PyTorch itself.
        from geartrain.distributed.parallel.apply.pipeline import StagedWorker
        from geartrain.distributed.parallel.replay.pipeline import StagedShapes

        return (StagedShapes if ctx.meta else StagedWorker)(ctx, task, self._staging())

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(Pipeline(), "equals", Single(), num_workers=1),
            Equivalence(Pipeline(pp=2), "close", Synchronous(), num_workers=2, tolerance=1e-5),
            Equivalence(Pipeline(pp=2, fsdp=True), "close", Pipeline(pp=2), num_workers=4, tolerance=1e-6),
        )

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        if place.num_workers == 1:
            return Single().cost(workload, place, batch, model)
        decided = self.planned(workload, place, batch, model)
        assert isinstance(decided, Pipeline)
        return pipeline_cost(Pipelines(chain(workload, ties=True), place, batch, model, decided._staging()))
