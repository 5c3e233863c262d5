"""Single: plain training in one process, without communication."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.training.strategy_api import (
    Context,
    Count,
    NoOpHooks,
    Requirements,
    Roles,
    StepHooks,
    Strategy,
    StrategyError,
    Task,
    TaskWorker,
    TrainingLoop,
    Worker,
)


@dataclass(frozen=True, kw_only=True)
class Single(Strategy):
    """Trains in a single process.

        w <- w - lr * g(w)        with the task's optimizer in place of the plain rule

    Args:
        num_microbatches: number of gradient accumulation steps, each on a part of the batch; saves memory. In your own
            loop, set it with `attach(num_microbatches=...)`.

    Costs no communication: a step is forward, backward and the optimizer update.

    Use it as the reference for all other strategies. It runs with one worker only, because several would train separate
    models.

    Example:
        >>> str(Single())
        'single'
    """

    name = "single"
    paper = DDP.paper
    requirements = Requirements(attachable=True)

    num_microbatches: Count = 1

    def roles(self, num_workers: int) -> Roles:
        _require_single_worker(num_workers)
        return Roles()

    @property
    def has_layout_independent_state(self) -> bool:
        return True

    def samples_per_step(self, task: Task, batch: int) -> int:
        return task.example_batch(batch).num_samples if task.kind else batch  # a graph task yields the whole graph

    def bind(self, ctx: Context, task: Task) -> Worker:
        return TaskWorker(
            ctx, task, self.attach, num_microbatches=self.num_microbatches if self.num_microbatches > 1 else None
        )

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        _require_single_worker(ctx.num_workers)
        return NoOpHooks()

    def cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        _require_single_worker(placement.num_workers)
        microbatches = cost_terms.split_microbatches(placement, batch, self.num_microbatches)
        compute = cost_terms.slowest_worker_compute(
            workload, placement, batch, compute_model, buckets=False, batch_sizes=microbatches[-1][1]
        )
        accumulation_seconds = cost_terms.accumulation_time(workload, placement, microbatches, compute_model)
        return Cost(
            compute=accumulation_seconds + compute.forward_backward + compute.update,
            sent=(Traffic(),) * placement.num_ranks,
            memory=cost_terms.worker_memory(
                workload, max(microbatches[0][1]), gradients="kept" if self.num_microbatches > 1 else "fresh"
            ),
        )


def _require_single_worker(num_workers: int) -> None:
    if num_workers != 1:
        raise StrategyError(
            f"single trains in one process, not in {num_workers}: they would train separately.\n  use ddp"
        )
