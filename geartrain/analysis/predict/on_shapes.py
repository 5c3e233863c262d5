"""The cost of a method without a closed form: some of its steps, simulated on shapes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from geartrain.common.cache import Memo, Same
from geartrain.common.errors import StrategyError
from geartrain.distributed.cost_terms import shares
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.workload_task import WorkloadTask
from geartrain.perf.capture.accounting import looked_at
from geartrain.perf.capture.memory_tracker import Footprint
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.memory import worker_memory
from geartrain.perf.step_cost import Cost, Traffic
from geartrain.perf.trace.log import RunRecord
from geartrain.perf.trace.means import mean_step
from geartrain.perf.trace.split import split
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.buckets import trainable
from geartrain.training.core.context import Context
from geartrain.training.core.strategy import Strategy, check_shapes
from geartrain.training.core.worker import Service
from geartrain.training.trainer import dealt_batches

NOTE = "no analytical model: predicted by simulating a few steps"
_FIRST = 2  # steps that do not count: a method that is a step late does in the second what it does in all others
_STEPS = 2  # that count, at least (chosen)

_known: Memo[Cost] = Memo(512)


def cost_on_shapes(strategy: Strategy, workload: Workload, place: Placement, batch: int, model: ComputeModel) -> Cost:
    """What `Strategy.cost` would say, from a simulated run; arguments as there.

    Times and traffic are the means over a whole cycle after the first two steps and those of `settles_after`. Memory is
    that of a plain step and, as "method", the most that the method's own tensors take on worker 0.

    StrategyError where shapes do not say what the method sends.
    """
    check_shapes(strategy)
    if strategy.needs.modules:
        raise StrategyError(
            f"{strategy.name} has no analytical model, and hands modules to ranks, which shapes do not have.\n"
            "  give it a `cost()`, or compare it with a --task"
        )
    key = (strategy, workload, Same(place.cluster), place.num_workers, batch, Same(model))
    return _known.get(key, lambda: _simulated(strategy, workload, place, batch, model))


def _simulated(strategy: Strategy, workload: Workload, place: Placement, batch: int, model: ComputeModel) -> Cost:
    first = _FIRST + strategy.settles_after
    steps = first + strategy.cycle * -(-_STEPS // strategy.cycle)
    run = _Run(strategy, WorkloadTask(workload), steps, batch, place.speeds)
    record = SimulatedEngine(model).run(
        run, place.cluster, workers=place.num_workers, services=place.services, meta=True
    )
    mean = mean_step(split(record), first)
    assert mean is not None, "a run that came to its end has steps"
    held, in_own = record.results[0]
    samples = max(shares(place, batch))
    return Cost(
        compute=mean.compute - mean.codec,
        codec=mean.codec,
        exposed_communication=mean.exposed_communication,
        wait=mean.wait,
        hidden_communication=mean.hidden_communication,
        sent=_sent(record, first, steps - first),
        memory=worker_memory(workload, samples, gradients="kept" if in_own else "fresh", method=held - in_own),
        notes=(NOTE,),
    )


class _Run:
    """`main(ctx)`; worker 0 gives the most bytes that the method held, and how many of them are gradients."""

    seed = 0

    def __init__(
        self, strategy: Strategy, task: WorkloadTask, steps: int, batch: int, speeds: Sequence[float] | None
    ) -> None:
        self.strategy, self.task, self.batch, self.speeds, self._steps = strategy, task, batch, speeds, steps

    def __call__(self, ctx: Context) -> tuple[int, int] | None:
        if ctx.rank:
            self._train(ctx)
            return None
        # The stand-in for the model hides its own tensors: what is seen is the method's.
        with looked_at(), Footprint() as seen:
            in_own = self._train(ctx, seen)
        return seen.most, in_own

    def _train(self, ctx: Context, seen: Footprint | None = None) -> int:
        part: Any = self.strategy.bind(ctx, self.task)
        if isinstance(part, Service):
            part.run()
            return 0
        batches = dealt_batches(self, ctx)
        try:
            for step in range(self._steps):
                ctx.mark_step(step, "begin")
                part.step(batches)
                ctx.mark_step(step, "end")
            gradients = [parameter.grad for parameter in trainable(part.model) if parameter.grad is not None]
            in_own = sum(gradient.nbytes for gradient in gradients if seen is not None and seen.has(gradient))
            part.finish()
        finally:
            part.close()
        return in_own


def _sent(record: RunRecord, first: int, steps: int) -> tuple[Traffic, ...]:
    """What each rank sent per step, from the begin of the first step that counts to the end of the last one."""
    marked = [log.steps for log in record.logs if len(log.steps) > first]  # a server may see fewer steps
    around = min(marks[first].begin for marks in marked), max(marks[-1].end for marks in marked)
    found = []
    for log in record.logs:
        begin, end = (log.steps[first].begin, log.steps[-1].end) if len(log.steps) > first else around
        ops = [op for op in log.ops if begin <= op.posted < end]
        total = Traffic(nbytes=sum(op.nbytes for op in ops), messages=sum(op.messages for op in ops))
        found.append(total.per(steps))
    return tuple(found)
