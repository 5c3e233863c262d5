"""SPP: a planned pipeline of stages with replicas, on devices in an order of fast wires, blocks by list ordering.

    order = RDO(devices)                                        recursive minimum cuts   distributed/parallel/uneven/device_order.py
    for N = 1 .. min(devices, parts):                           unless `stages` says how many
        plan_N = PRM(N, order)     least M C + A                dynamic programming      distributed/parallel/uneven/partitioner.py
        T_N    = PE(plan_N)        furthest block first         event loop               distributed/parallel/uneven/list_scheduling.py
    plan  = the plan_N of least T_N + update

    step of M micro-batches, F and B in PE's order:             one interpreter          distributed/parallel/uneven/executor.py
        F(n, m)  stage n computes micro-batch m of what stage n - 1 handed on
        B(n, m)  gradients go back, those of parameters add up: g_n <- g_n + weight * d(loss)/dw_n
        when its last B is done:  g_n <- sum of g_n over the stage's replicas
        w_n <- w_n - lr * g_n                                   the task's optimizer

So the gradient is that of the mean over the whole batch, as in one process, up to the order of sums.

Differs from the paper: only its abstract was read; the algorithms are recalled and completed by choice. Parts of the
    model are those of `Task.cuts()`. Work of a replica is priced for its own samples (the largest share counts), links
    of a cluster carry both directions at a time, and the messages of replicas share their wires. GPipe, 1F1B and
    interleaved orders run from the same tables. With each gradient that goes back one number more travels, the loss.
    The model stands whole on every worker, which trains its stage of it; all that was trained is brought together for
    an evaluation and at the end.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Workload
from geartrain.distributed.parallel.schedules import ScheduleTable, from_words, gpipe, interleaved, one_f_one_b
from geartrain.distributed.parallel.uneven.device_order import min_cut_order
from geartrain.distributed.parallel.uneven.list_scheduling import Timeline, Times, list_order, replay
from geartrain.distributed.parallel.uneven.partitioner import even_pieces, partition
from geartrain.distributed.parallel.uneven.stage_plan import Plan, Stage, parse_plan
from geartrain.perf.workload.stages import chain
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.strategies.model_parallel.spp import cost
from geartrain.strategies.model_parallel.spp.cost import PipelinePrices
from geartrain.strategies.model_parallel.spp.worker import PipelineWorker
from geartrain.training.authoring import (
    Context,
    Count,
    Equivalence,
    Needs,
    Roles,
    Strategy,
    StrategyError,
    Task,
    Worker,
)

Schedule = Literal["list", "gpipe", "1f1b", "interleaved"]
Ordering = Literal["min_cut", "given"]


@dataclass(frozen=True, kw_only=True)
class SPP(Strategy):
    """A pipeline of stages, planned for the model and the cluster.

        plan = argmin over N of PE(PRM(N, RDO(devices))),    M C <= T <= (M + 4N - 4) C + max A

    Args:
        stages: number of stages; none: the fastest number.
        micro_batches: number M of micro-batches that the global batch is split into.
        schedule: the order of blocks. "list": list ordering, the paper's; "gpipe": all forward, then all backward;
            "1f1b": one forward, one backward; "interleaved": the same with several pieces per stage.
        chunks: pieces per stage; 2 or more with "interleaved", otherwise 1.
        replicate: several workers may share a stage.
        idle: workers may have no stage, if that is faster.
        ordering: order of the devices: "min_cut": by recursive minimum cuts, as in the paper; "given": by rank.
        plan: parts and workers of each stage, as `parts@workers`: "2@0/1@1+2"; none: `planned` chooses them.
        order: order of the blocks with schedule=list, F and B of each stage, as in "F2BFB/FBFB"; none: `planned`
            chooses it.

    Costs, per micro-batch of b samples and boundary between stages: activations of b samples forward, their gradients
    and one number per message back, one message for each pair of replicas with samples in common; per step and stage of
    r replicas a native all-reduce of its gradients and one number; per worker without a stage one number.

        T = max over stages of (end of the last B + A_n + update),  by an event loop; uniform stages: (M + N - 1)(F + B)

    Use it if gradients are large, activations at some cuts are small, and the network is too slow for all-reduces or
    has unequal links. If backward can hide the all-reduces, do not use it: a pipeline is idle for a share of (N - 1)/(M
    + N - 1). It needs a task whose `cuts()` name a chain of parts. Batch-norm statistics are those of a replica's
    samples.

    Example:
        >>> str(SPP(pp=2, schedule="1f1b"))
        'spp:pp=2,schedule=1f1b'
    """

    name = "spp"
    paper = papers.SPP
    plain_alone = False
    needs = Needs(ordered_model=True, modules=True)
    no_loop = "each worker holds a part of the model; a loop calls all of it"
    searched = {
        "pp": ("2", "4", "8"),
        "num_microbatches": ("4", "8", "16", "32"),
        "schedule": ("list", "1f1b", "gpipe"),
    }

    pp: Count | None = None
    num_microbatches: Count = 4
    schedule: Schedule = "list"
    virtual_stages: Count = 1
    replicate: bool = True
    allow_idle: bool = True
    device_order: Ordering = "min_cut"
    plan: str | None = None
    order: str | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if (self.virtual_stages > 1) != (self.schedule == "interleaved"):
            raise StrategyError(
                f"spp: virtual_stages={self.virtual_stages} with schedule={self.schedule}: "
                f"an interleaved schedule has 2 or more "
                "pieces per stage, the others have one"
            )
        if self.schedule == "interleaved" and self.pp == 1:
            raise StrategyError("spp: one stage has nothing to interleave; give pp=2 or more, or another schedule")
        if self.order is not None and self.schedule != "list":
            raise StrategyError(f"spp: schedule={self.schedule} is an order of its own; leave out order={self.order}")
        if self.order is not None:
            self._check_order(len(from_words(self.order, self.num_microbatches).rows))
        if self.plan is not None:
            self._check_plan(parse_plan(self.plan))

    def _check_plan(self, plan: Plan) -> None:
        stages, chunks = len(plan.stages), len(plan.stages[0].parts)
        if self.pp not in (None, stages) or chunks != self.virtual_stages:
            raise StrategyError(
                f"spp: plan={plan} has {stages} stage(s) of {chunks} piece(s), unlike pp or virtual_stages"
            )
        if not self.replicate and any(len(stage.ranks) > 1 for stage in plan.stages):
            raise StrategyError(f"spp: plan={plan} has replicas, and replicate=false excludes them")

    def _check_order(self, ordered: int) -> None:
        planned = self.pp if self.plan is None else len(parse_plan(self.plan).stages)
        if planned not in (None, ordered):
            raise StrategyError(
                f"spp: order={self.order} is of {ordered} stage(s), and there are {planned}; give as many orders"
            )

    def roles(self, num_workers: int) -> Roles:
        if self.pp is not None and self.pp > num_workers:
            raise StrategyError(f"{self.pp} stages need as many workers, not {num_workers}; give fewer stages")
        if self.schedule == "interleaved" and num_workers == 1:
            raise StrategyError("an interleaved pipeline needs 2 workers or more; with one use another schedule")
        return Roles()

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        return 0, 1  # everyone knows the whole batch: the first stage takes its inputs, the last one its targets

    def planned(self, workload: Workload | None, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> SPP:
        prices = self._prices(workload, place, batch, model)
        decided = self if self.plan is not None else replace(self, plan=str(self._search(prices)))
        plan = decided._plan_for(prices.num_parts, place.num_workers)
        self._check_shares(plan, batch)
        if decided.schedule != "list" or decided.order is not None:
            return decided
        return replace(decided, order=decided._timeline(len(plan.stages), prices.times(plan)).table.words)

    def _prices(self, workload: Workload | None, place: Placement, batch: int, model: ComputeModel) -> PipelinePrices:
        if workload is None or len(chain(workload).parts) < 2:
            raise StrategyError(
                "spp cuts a model into stages, but this model is not a chain of parts: one part needs more than the "
                "output of the part before it.\n"
                "  use a --task whose cuts() names submodules that, in order, make up the model"
            )
        if batch < self.num_microbatches:
            raise StrategyError(
                f"a batch of {batch} cannot be cut into {self.num_microbatches} micro-batches; give fewer, "
                f"or more samples"
            )
        return PipelinePrices(chain(workload), place, batch, self.num_microbatches, model)

    def _check_shares(self, plan: Plan, batch: int) -> None:
        most, least = max(len(stage.ranks) for stage in plan.stages), batch // self.num_microbatches
        if most > least:
            raise StrategyError(
                f"spp: plan={plan} divides a micro-batch among {most} workers, and the smallest of "
                f"{self.num_microbatches} in a batch of {batch} has {least} sample(s); "
                f"give fewer num_microbatches or workers"
            )

    def _search(self, prices: PipelinePrices) -> Plan:
        """SPP: the plan that its own order of blocks takes least time for."""
        devices, parts = prices.num_devices, prices.num_parts
        order: Sequence[int] = range(devices)
        if self.device_order == "min_cut":
            order = min_cut_order(_rates(prices.place))
        given = self.pp if self.order is None else len(self.order.split("/"))
        counts = (
            [given] if given else range(1 + (self.virtual_stages > 1), min(devices, parts // self.virtual_stages) + 1)
        )
        plans, reasons = list[tuple[float, Plan]](), list[str]()
        for count in counts:
            try:
                plan, _ = partition(
                    prices, order, count, self.num_microbatches, replicate=self.replicate, idle=self.allow_idle
                )
                plan = self._interleaved(plan, prices) if self.virtual_stages > 1 else plan
                timeline = self._timeline(count, prices.times(plan))
                plans.append((cost.seconds(prices, plan, timeline), plan))
            except StrategyError as reason:  # of this number of stages; another one may do
                reasons.append(str(reason))
        if not plans:
            raise StrategyError(f"spp finds no plan. {reasons[-1] if reasons else 'The model has too few parts.'}")
        return min(plans, key=lambda found: found[0])[1]

    def _interleaved(self, plan: Plan, prices: PipelinePrices) -> Plan:
        """The same workers, with several pieces per stage of about as much work."""
        stages = len(plan.stages)
        work = [sum(prices.work(range(part, part + 1), plan.stages[0].ranks)) for part in range(prices.num_parts)]
        sizes = even_pieces(work, stages * self.virtual_stages)
        return Plan(tuple(Stage(parts=sizes[n::stages], ranks=stage.ranks) for n, stage in enumerate(plan.stages)))

    def _timeline(self, stages: int, times: Times) -> Timeline:
        table = self._table(stages)
        return list_order(times, self.num_microbatches) if table is None else replay(table, times)

    def _table(self, stages: int) -> ScheduleTable | None:
        """The order of blocks; None where list ordering has to find it."""
        match self.schedule:
            case "gpipe":
                return gpipe(stages, self.num_microbatches)
            case "1f1b":
                return one_f_one_b(stages, self.num_microbatches)
            case "interleaved":
                return interleaved(stages, self.virtual_stages, self.num_microbatches)
        return None if self.order is None else from_words(self.order, self.num_microbatches)

    def _plan_for(self, parts: int, num_workers: int) -> Plan:
        assert self.plan is not None, "it was planned"
        plan = parse_plan(self.plan)
        if plan.num_parts != parts or max(max(stage.ranks) for stage in plan.stages) >= num_workers:
            raise StrategyError(
                f"spp: plan={plan} is for {plan.num_parts} part(s) of a model; this one has {parts}, and {num_workers} "
                "worker(s).\n  leave the plan out to have one made"
            )
        return plan

    def bind(self, ctx: Context, task: Task) -> Worker:
        self.roles(ctx.num_workers)
        table = None if self.plan is None else self._table(len(parse_plan(self.plan).stages))
        if table is None:
            raise StrategyError(
                "spp is bound without a plan, which needs the cluster and the batch.\n"
                "  bind strategy.planned(task_workload(task), placement, batch), the same on all ranks"
            )
        return PipelineWorker(ctx, task, lambda parts: self._plan_for(parts, ctx.num_workers), table)

    def equivalences(self) -> tuple[Equivalence, ...]:
        whole = SPP(pp=1, num_microbatches=1, allow_idle=False)
        return (
            Equivalence(whole, "equals", Synchronous(bucket_size=None, overlap=False)),
            Equivalence(whole, "equals", Single(), num_workers=1),
            Equivalence(SPP(), "close", Single(), num_workers=1, linear=True, tolerance=1e-5),
            Equivalence(SPP(pp=2), "close", Synchronous(), num_workers=2, linear=True, tolerance=1e-5),
        )

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        decided = self.planned(workload, place, batch, model)
        prices = self._prices(workload, place, batch, model)
        plan = decided._plan_for(prices.num_parts, place.num_workers)
        times, table = prices.times(plan), decided._table(len(plan.stages))
        assert table is not None, "it was planned"
        timeline, alone = replay(table, times), replay(table, cost.free(times))
        return cost.cost(prices, plan, timeline, alone, times)


def _rates(place: Placement) -> list[list[float]]:
    """Bytes per second between workers, the slower direction."""
    workers = range(place.num_workers)
    return [[min(place.rate(a, b), place.rate(b, a)) if a != b else 0.0 for b in workers] for a in workers]
