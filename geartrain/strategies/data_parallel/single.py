"""Single: one process, plain SGD, nothing on the wire."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.strategies import papers
from geartrain.training.authoring import (
    Alone,
    Attachment,
    Context,
    Count,
    Loop,
    Needs,
    Roles,
    Strategy,
    StrategyError,
    Task,
    TaskWorker,
    Worker,
)


@dataclass(frozen=True, kw_only=True)
class Single(Strategy):
    """One process trains alone.

        w <- w - lr * g(w)        with the task's optimizer in place of the plain rule

    Args:
        accumulate: forwards and backwards of a step, each on a part of the samples, whose gradients are added up; for
            less memory. In your own loop `attach(accumulate=...)` sets it.

    Costs nothing on the wire: cycle = t_f + t_b + t_u.

    Use it as the reference for all other strategies. It runs with one worker only, because several would train separate
    models.

    Example:
        >>> str(Single())
        'single'
    """

    name = "single"
    paper = papers.PS_P2P_RING
    needs = Needs(attachable=True)

    num_microbatches: Count = 1

    def roles(self, num_workers: int) -> Roles:
        _check_alone(num_workers)
        return Roles()

    def bind(self, ctx: Context, task: Task) -> Worker:
        return TaskWorker(ctx, task, self.attach, passes=self.num_microbatches if self.num_microbatches > 1 else None)

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        _check_alone(ctx.num_workers)
        return Alone()

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        _check_alone(place.num_workers)
        passes = cost_terms.in_passes(place, batch, self.num_microbatches)
        compute = cost_terms.slowest(workload, place, batch, model, buckets=False, dealt=passes[-1][1])
        earlier = cost_terms.earlier_passes(workload, place, passes, model)
        return Cost(
            compute=earlier + compute.gradient + compute.update,
            sent=(Traffic(),) * place.num_ranks,
            memory=cost_terms.worker_memory(
                workload, max(passes[0][1]), gradients="kept" if self.num_microbatches > 1 else "fresh"
            ),
        )


def _check_alone(num_workers: int) -> None:
    if num_workers != 1:
        raise StrategyError(
            f"single trains in one process, not in {num_workers}: they would train separately.\n  use synchronous"
        )
