"""CoCoDSGD: the models of one period are averaged while the workers take the steps of the next."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

from geartrain.distributed import cost_terms
from geartrain.distributed.averaging.periodic import Averaging, Merge, ModelAveraging
from geartrain.distributed.cost_terms import ComputeModel, Placement, Workload
from geartrain.distributed.exchange.schedule import Every
from geartrain.perf.cluster.batch_split import proportional
from geartrain.strategies import papers
from geartrain.strategies.local.cocod_sgd.batch_balance import MeasuredShares
from geartrain.training.authoring import (
    Alone,
    Attachment,
    Context,
    Count,
    Loop,
    StrategyError,
    Task,
    TaskWorker,
    Worker,
)


@dataclass(frozen=True, kw_only=True)
class CoCoDSGD(ModelAveraging):
    """Local SGD whose averages travel during the next period.

        x_i(t+1) = x_i(t) - lr * g_i(t)                          every step, with the task's optimizer
        at t = m * period:
            x_i <- x_avg + (x_i - s_i)                           once an average is in flight: wait for it
            s_i <- x_i,   x_avg <- sum_j p_j * s_j               begins, and is waited for one period later

        hence, for t >= period and t' = (floor(t / period) - 1) * period,
            x_i(t)         = x_avg(t') - lr * sum of g_i(t') ... g_i(t - 1)
            x_avg(t + 1)   = x_avg(t) - lr * sum_j p_j * g_j(t)

    Differs from the paper: nothing is sent in the first period, in which all models start equal; after the last step
    the models are averaged once more; momentum, which the paper does not analyse, stays local, and so do batch-norm
    statistics; samples are rounded by largest remainder.

    Args:
        period: steps between two averages, 1 or more. We could not read the paper's values; 5 is our choice.
        sampling: "equal": workers have equal shares of the global batch; "proportional": after the first period, shares
            are proportional to the measured speed of each worker, so that unequal devices finish a period together. p_j
            is the worker's share in both cases.

    Costs, per worker and step, for M bytes of parameters: 1/period of an all-reduce, with a ring 2 M (W - 1)/W bytes in
    2 (W - 1) messages; "proportional" a gather of 16 bytes once. Two extra copies of the model.

        round = max(period * t_c, A),    t_c a step, A the all-reduce

    Use it if an all-reduce takes no longer than a period: then it is completely hidden, and no progress is lost. A
    model can differ from the mean by up to 2 periods of steps, twice as many as with local SGD, so do not use it if
    data differs much between workers. "proportional" splits the data itself and cannot be attached to your own loop.
    Batch-norm statistics and the optimizer's state stay local to each worker. All workers must take the same number of
    steps.

    Example:
        >>> str(CoCoDSGD(period=8, sampling="proportional"))
        'cocod_sgd:period=8,sampling=proportional'
    """

    name = "cocod_sgd"
    paper = papers.COCOD_SGD

    period: Count = 5
    sampling: Literal["equal", "proportional"] = "equal"

    def bind(self, ctx: Context, task: Task) -> Worker:
        if self.sampling == "equal" or ctx.num_workers == 1:
            return TaskWorker(ctx, task, replace(self, sampling="equal").attach)
        if ctx.meta:
            raise StrategyError(
                f"{self} measures the speed of the workers, which needs real training.\n"
                "  use sampling=equal, or a task with data (--task) in place of a workload"
            )
        shares = MeasuredShares(ctx)
        return TaskWorker(ctx, task, partial(_CoCoD, self, shares), shares.take)

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        if self.sampling != "equal":
            raise StrategyError(
                f"{self} decides how many samples a worker takes, and a loop takes its own.\n"
                "  use sampling=equal, and tell the share of each worker with attach(..., batch_weight=...)"
            )
        return Alone() if ctx.num_workers == 1 else _CoCoD(self, None, ctx, loop)

    @property
    def hidden_steps(self) -> int:
        return self.period

    def merge_work(self, num_tensors: int, num_workers: int) -> Merge:
        # Copy into the flat tensor, keep a copy, weigh; subtract what was sent, add tensor by tensor.
        return Merge(passes=12, kernels=4 + num_tensors, copies=2)

    def shares(self, workload: Workload, place: Placement, batch: int, model: ComputeModel) -> Sequence[int] | None:
        if self.sampling == "equal":
            return None
        return proportional(batch, cost_terms.speeds(workload, place, batch, model))


class _CoCoD(Averaging):
    saved = (*Averaging.saved, "_shares")

    def __init__(self, strategy: CoCoDSGD, shares: MeasuredShares | None, ctx: Context, loop: Loop) -> None:
        super().__init__(ctx, loop, Every(period=strategy.period, delay=strategy.period), keep_sent=True)
        self._shares = shares

    def after_step(self) -> None:
        super().after_step()
        if self._shares is not None:
            self._shares.stepped()
        if not self._schedule.due(self._step):
            return
        if self._average.in_flight:
            self._average.wait()
            self._average.displace()
        if self._shares is not None and not self._shares.measured:
            self._shares.measure(self._average.members)
        self._average.start()
