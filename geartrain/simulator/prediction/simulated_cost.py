"""Estimate the cost of a strategy without an analytical model by simulating it on meta tensors."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.common.errors import StrategyError
from geartrain.core.strategy import Strategy, check_supports_meta, shares_steps
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.costs.bucket import with_offloaded_memory
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import local_batch_sizes
from geartrain.simulator.memory import worker_memory
from geartrain.simulator.step_cost import Cost, Traffic
from geartrain.simulator.workload.spec import Workload

if TYPE_CHECKING:
    from geartrain.core.context import Context
    from geartrain.core.model.analysis.allocations import AllocationTracker
    from geartrain.core.trace.rank_log import RunRecord
    from geartrain.simulator.timing_only.task import TimingOnlyTask

SIMULATED_COST_NOTE = "no analytical model: predicted by simulating a few steps"
_WARMUP_STEPS = 2  # a strategy with a one-step delay needs the second step to reach steady state
_NUM_MEASURED_PERIODS = 2  # to notice if they differ
NON_PERIODIC_TRAFFIC_WARNING = (
    "the simulated cycles sent different amounts, so the average may be wrong: set the strategy's steps_per_period "
    "to its full period, and profiling_steps to the steps before it repeats"
)

_cache: LRUCache[Cost] = LRUCache(512)


def simulate_step_cost(
    strategy: Strategy, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel
) -> Cost:
    """Estimate the time, traffic and memory of a step by simulation, for a strategy without a cost formula.

    The arguments and result are those of `CostModel.step_cost`. Times and traffic are averaged over two of the
    strategy's communication periods, after two warm-up steps plus its `warmup_steps`. Memory is that of a plain
    training step plus the peak of the strategy's own tensors on rank 0.

    Raises:
        StrategyError: If the strategy's communication cannot be determined from shapes.
    """
    check_supports_meta(strategy)
    if strategy.requirements.modules:
        raise StrategyError(
            f"{strategy.name} has no analytical model, and needs real modules, which a timing-only run lacks.\n"
            "  compare it on a task; for your own strategy, you can register a `CostModel`"
        )
    key = (strategy, workload, IdentityKey(placement.cluster), placement.num_workers, batch, IdentityKey(compute_model))
    return _cache.get_or_compute(key, lambda: _simulate(strategy, workload, placement, batch, compute_model))


def _simulate(
    strategy: Strategy, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel
) -> Cost:
    from geartrain.core.trace.step_times import mean_step_samples, mean_step_statistics
    from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
    from geartrain.simulator.simulated.engine import SimulatedEngine
    from geartrain.simulator.timing_only.task import TimingOnlyTask

    warmup = _WARMUP_STEPS + CostModel.of(strategy).warmup_steps
    steps = warmup + CostModel.of(strategy).steps_per_wait * _NUM_MEASURED_PERIODS
    run = _MetaTrainingProgram(strategy, TimingOnlyTask(workload), steps, batch, placement.speeds)
    record = SimulatedEngine(compute_model).run(
        run, placement.cluster, workers=placement.num_workers, services=placement.services, meta=True
    )
    breakdown = compute_run_time_breakdown(record)
    mean = mean_step_statistics(breakdown, warmup, CostModel.of(strategy).steps_per_wait)
    assert mean is not None, "a finished run has steps"
    allocated: _StrategyMemory = record.results[0]
    num_microbatches = strategy.num_microbatches or 1
    samples = math.ceil(max(local_batch_sizes(placement, batch)) / num_microbatches)
    sent = traffic_per_step(record, warmup, steps - warmup)
    last_cycle = traffic_per_step(
        record, steps - CostModel.of(strategy).steps_per_wait, CostModel.of(strategy).steps_per_wait
    )
    is_steady = math.isclose(sum(rank.nbytes for rank in sent), sum(rank.nbytes for rank in last_cycle), rel_tol=0.01)
    notes = [SIMULATED_COST_NOTE]
    if not is_steady:
        notes.append(NON_PERIODIC_TRAFFIC_WARNING)
    # `worker_memory` counts the gradients, so those that the strategy allocates must not be counted again.
    gradients: Literal["kept", "fresh"] = "kept" if allocated.gradient_bytes else "fresh"
    strategy_bytes = allocated.peak_bytes - allocated.gradient_bytes
    if num_microbatches > 1:  # the sum of the earlier micro-batches lives through the next forward pass
        gradients = "kept"
    step_samples = None
    if strategy.requirements.dynamic_batch_size:
        step_samples = round(mean_step_samples(record, breakdown, warmup, CostModel.of(strategy).steps_per_wait))
    cost = Cost(
        compute=mean.compute - mean.codec,
        codec=mean.codec,
        exposed_communication=mean.exposed_communication,
        wait=mean.wait,
        hidden_communication=mean.hidden_communication,
        sent=sent,
        memory=worker_memory(workload, samples, gradients=gradients, method=strategy_bytes),
        notes=tuple(notes),
        samples=step_samples,
    )
    return with_offloaded_memory(cost, placement, method=allocated.host_bytes)


@dataclass(frozen=True)
class _StrategyMemory:
    """The peak bytes that a strategy allocates on one rank's device, the gradients among them, and on its host."""

    peak_bytes: int
    gradient_bytes: int
    host_bytes: int


class _MetaTrainingProgram:
    """Callable for each rank that trains on meta tensors to estimate a strategy's cost. Rank 0 measures memory."""

    def __init__(
        self, strategy: Strategy, task: TimingOnlyTask, steps: int, batch: int, speeds: Sequence[float] | None
    ) -> None:
        self.strategy = strategy
        self.task = task
        self.batch = batch
        self.worker_speeds = speeds
        self._steps = steps

    def __call__(self, ctx: Context) -> _StrategyMemory | None:
        from geartrain.simulator.prediction.footprint import Footprint

        if ctx.rank:
            self._train(ctx)
            return None
        # The proxy model hides its own tensors, so only the strategy's are tracked.
        with Footprint() as footprint:
            owned_grad_bytes = self._train(ctx, footprint)
        return _StrategyMemory(footprint.peak_bytes, owned_grad_bytes, footprint.host.peak_bytes)

    def _train(self, ctx: Context, footprint: AllocationTracker | None = None) -> int:
        from geartrain.common.compute_accounting import untimed
        from geartrain.core.gradients.buckets import trainable_parameters
        from geartrain.core.worker import Service
        from geartrain.trainer.loop.rounds import Rounds, plan_clients
        from geartrain.trainer.loop.step_budget import StepBudget
        from geartrain.trainer.loop.trainer import Trainer, make_worker_batches

        rounds = None
        if ctx.role == "worker":
            rounds = Rounds(ctx, self.strategy, plan_clients(self.strategy, self.task, ctx.num_workers))
        worker: Any = ctx.bind(self.strategy, self.task)
        if isinstance(worker, Service):
            worker.run()
            return 0
        trainer = Trainer(
            strategy=self.strategy,
            task=self.task,
            steps=self._steps,
            batch=self.batch,
            worker_speeds=self.worker_speeds,
        )
        batches = make_worker_batches(trainer, ctx, trainer.local_batch_sizes(ctx))
        assert rounds is not None, "this rank is a worker"
        rounds.attach(worker, batches)
        budget = None
        if shares_steps(self.strategy, ctx.nodes[: ctx.num_workers]):
            budget = StepBudget(
                trainer.training_settings, ctx, worker, batches, rounds, optimizers=(), has_equal_shares=True
            )
        try:
            for step in range(self._steps):
                ctx.mark_step(step, "begin")
                samples = 0
                if budget is not None:
                    samples = budget.train(batches).samples
                    budget.commit(budget.get_work())
                elif rounds.begin_step(step):
                    samples = worker.step(batches).samples
                else:
                    with nullcontext() if rounds.is_member else untimed():
                        worker.skip_step()
                rounds.end_step()
                ctx.mark_step(step, "end", samples=samples)
            owned_grad_bytes = 0
            for parameter in trainable_parameters(worker.model):
                if footprint is not None and parameter.grad is not None and footprint.is_tracked(parameter.grad):
                    owned_grad_bytes += parameter.grad.nbytes
            worker.finish()
        finally:
            worker.close()
        return owned_grad_bytes


def traffic_per_step(record: RunRecord, warmup: int, steps: int) -> tuple[Traffic, ...]:
    """Return each rank's traffic per step, averaged over the steps after warm-up."""
    marked = [log.steps for log in record.logs if len(log.steps) > warmup]  # a server may see fewer steps
    earliest_begin = min(marks[warmup].begin for marks in marked)
    latest_end = max(marks[-1].end for marks in marked)
    traffic = []
    for log in record.logs:
        if len(log.steps) > warmup:
            begin = log.steps[warmup].begin
            end = log.steps[-1].end
        else:
            begin = earliest_begin
            end = latest_end
        if end < 0:  # a real server can be shut down between its last reply and marking the end of that step
            end = float("inf")
        ops = [op for op in log.ops if begin <= op.posted < end]
        total = Traffic(nbytes=sum(op.nbytes for op in ops), messages=sum(op.messages for op in ops))
        traffic.append(total.amortized(steps))
    return tuple(traffic)
