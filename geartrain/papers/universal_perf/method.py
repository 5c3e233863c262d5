"""Table-wise sharding: each embedding table lives on one worker, and the other layers are data-parallel.

lookup.py   the all-to-alls of indices, pooled vectors and their gradients
worker.py   training
cost.py     the analytical model, which simulated_worker.py replays
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Literal

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.strategy import Paper, Strategy
from geartrain.papers.universal_perf.cost import TableWiseStepCost, embedding_table_specs
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import CostBasedChoice
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.search_space import SearchSpace
from geartrain.strategies.data_parallel.ddp import DDP

if TYPE_CHECKING:
    from geartrain.core.strategy_api import Context, Task, Worker

_NO_TABLES_NOTE = "the model has no untied, trainable nn.EmbeddingBag, so table_wise is the same as ddp"


@dataclass(frozen=True, kw_only=True)
class TableWise(CostBasedChoice, Strategy):
    """Places each `nn.EmbeddingBag` on one worker, which looks up its rows for the whole global batch.

        forward    all-to-all of indices;  pool the rows;  all-to-all of the pooled vectors
        backward   all-reduce the other layers' gradients;  all-to-all of the vectors' gradients;  update the tables

    Differs from the paper: it has three of the authors' seven sharders, and PyTorch's kernels in place of FBGEMM's. The
    all-to-alls do not overlap with compute.

    Args:
        sharder: "size": the largest remaining table goes to the worker with the fewest table parameters; "lookup":
            likewise, by the elements read per sample; "round_robin": the workers take the tables in turn.
        owners: the rank of each table, in the model's order, like 0+1+0; none: chosen by the sharder.
        sparse_gradients: treat all tables as if they had `sparse=True`, so that only the rows that were looked up get
            gradients and updates. The optimizer must support that, as plain SGD and Adagrad do.

    Costs, per step, for a table of width D, a global batch of B samples and W workers: its owner sends and receives
    B D (W - 1)/W elements, whatever the number of rows.

    Use it for recommendation models with more tables than workers; `parallel` with `ep` splits larger tables by rows.
    All workers must call the tables at the same points, and never read their weights directly. Lookups share an
    all-to-all until a result is used. Evaluation fetches the rows that it needs, unless a table is smaller.

    Example:
        >>> TableWise().assign_tables_to_ranks([5, 9, 3, 1], num_workers=2)
        [1, 0, 1, 1]
    """

    name = "table_wise"
    summary = "recommendation models: each embedding table lives on one worker"
    paper = Paper(
        title="Towards Universal Performance Modeling for Machine Learning Training on Multi-GPU Platforms",
        authors="Zhongyi Lin and others",
        year=2024,
        venue="arXiv 2404.12674",
        section="the sharders in its code",
    )
    on_resize = "parts"
    attach_unsupported_reason = "each worker builds only its own embedding tables"
    splits_model = True

    sharder: Literal["size", "lookup", "round_robin"] = "size"
    owners: str | None = None
    sparse_gradients: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.owners and self.sharder != "size":
            raise StrategyError("table_wise got both owners and sharder; leave out one of them")

    def assign_tables_to_ranks(self, loads: Sequence[float], num_workers: int) -> list[int]:
        """Return each embedding table's rank, balancing `loads`. Raises `StrategyError` for invalid `owners`."""
        if self.owners:
            ranks = self.owners.split("+")
            valid_ranks = {str(rank) for rank in range(num_workers)}
            if len(ranks) != len(loads) or not valid_ranks.issuperset(ranks):
                raise StrategyError(
                    f"owners={self.owners} must give a rank below {num_workers} for each of {len(loads)} table(s)"
                )
            return [int(rank) for rank in ranks]
        if self.sharder == "round_robin":
            return [index % num_workers for index in range(len(loads))]

        owners = [0] * len(loads)
        load_by_rank = [0.0] * num_workers
        largest_first = sorted(range(len(loads)), key=lambda index: -loads[index])
        for index in largest_first:
            owner = load_by_rank.index(min(load_by_rank))
            owners[index] = owner
            load_by_rank[owner] += loads[index]
        return owners

    def build_step_cost(self, workload: Workload, num_workers: int) -> TableWiseStepCost:
        """Return the cost terms of a step with the tables assigned to ranks."""
        tables = embedding_table_specs(workload, self.sparse_gradients)
        loads: list[float]
        if self.sharder == "lookup":
            loads = [table.indices * table.width for table in tables]
        else:
            loads = [table.weight.numel for table in tables]
        return TableWiseStepCost(workload, tables, self.assign_tables_to_ranks(loads, num_workers), num_workers)

    def choose_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> TableWise:
        if self.sharder != "lookup" or workload is None or not embedding_table_specs(workload):
            return self
        # Workers have no trace from which to count lookups, so the result is stored as `owners`.
        owners = self.build_step_cost(workload, placement.num_workers).owners
        return replace(self, sharder="size", owners="+".join(str(owner) for owner in owners))

    def check_task(self, task: Task, num_workers: int) -> None:
        from geartrain.core.task.meta_model import build_meta_model
        from geartrain.papers.universal_perf.worker import (
            check_task_supports_table_sharding,
            find_embedding_tables,
        )
        from geartrain.simulator.models.tracing.meta_device import copy_to_meta
        from geartrain.simulator.timing_only.task import TimingOnlyTask

        if isinstance(task, TimingOnlyTask):
            self.build_step_cost(task.workload, num_workers).check_optimizer_is_modeled()
            return
        model = build_meta_model(task)
        self.assign_tables_to_ranks([0] * len(find_embedding_tables(model)), num_workers)  # validates `owners`
        check_task_supports_table_sharding(task, copy_to_meta(model), self.sparse_gradients)

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        from geartrain.papers.universal_perf.worker import has_embedding_tables

        if has_embedding_tables(task):
            return ()
        return (_NO_TABLES_NOTE,)

    def bind(self, ctx: Context, task: Task) -> Worker:
        from geartrain.papers.universal_perf.simulated_worker import SimulatedTableWiseWorker
        from geartrain.papers.universal_perf.worker import TableWiseWorker, has_embedding_tables
        from geartrain.simulator.models.workload_cache import cached_task_workload
        from geartrain.simulator.timing_only.task import TimingOnlyTask

        with untimed():
            has_tables = has_embedding_tables(task)
        if not has_tables:
            return DDP().bind_worker(ctx, task)
        if ctx.uses_meta_tensors:
            workload = task.workload if isinstance(task, TimingOnlyTask) else cached_task_workload(task)
            return SimulatedTableWiseWorker(ctx, self.build_step_cost(workload, ctx.num_workers))
        if self.sharder == "lookup":
            raise StrategyError("sharder=lookup needs a trace of the task, and there is none; give owners instead")
        assign_tables = partial(self.assign_tables_to_ranks, num_workers=ctx.num_workers)
        return TableWiseWorker(ctx, task, assign_tables, self.sparse_gradients)


@describes(TableWise)
class TableWiseCostModel(CostModel):
    """The cost of a step of `table_wise`."""

    strategy: TableWise
    includes_sparse_gradients = True

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        step = self.strategy.build_step_cost(workload, placement.num_workers)
        if not step.owners:
            return replace(
                CostModel.of(DDP()).step_cost(workload, placement, batch, compute_model), notes=(_NO_TABLES_NOTE,)
            )
        return step.predict_cost(placement, batch, compute_model)


@describes(TableWise)
class TableWiseSearchSpace(SearchSpace):
    """What the searches try for `table_wise`."""

    options = {"sharder": ("size", "lookup", "round_robin")}


@describes(TableWise)
class TableWiseClaims(Claims):
    """The results that `table_wise` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(TableWise(), "close", DDP()),)
