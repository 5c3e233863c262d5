"""AsyncSGD: a server applies gradients as they come; nobody waits for all workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Workload
from geartrain.distributed.exchange.sharded_optimizer import ShardUpdate
from geartrain.distributed.servers.async_server import AsynchronousServer, Late, ServerUpdate, Serving
from geartrain.distributed.servers.async_server_cost import serving_cost
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.authoring import Count, Equivalence, Stateful, StrategyError, Task


@dataclass(frozen=True, kw_only=True)
class AsyncSGD(AsynchronousServer):
    """A server applies the workers' gradients as they come.

        worker i:   g <- gradient at w_i;  push g;  w_i <- w
        server:     once K gradients are there, the k-th computed tau_k updates ago:
                        w <- w - alpha_t * (1/K) sum_k g_k      the task's optimizer, its rate times alpha_t / alpha_0

        step = "static"       alpha_t = alpha_0 / (1 + kappa tau_max)
               "decaying"     alpha_t = alpha_0 / (t (1 + kappa tau_max))
               "per_update"   alpha_t = alpha_0 / max(1, max_k tau_k)

    tau_max is max_staleness or, without a bound, ceil(W / K) - 1. For K = 1 the mean of tau is W - 1.

    Differs from the paper, of which the abstract was read: K, the rules for the step and both ways to keep the bound
    are our reading of it.

    Args:
        gather: number of gradients K per update; none: those of all workers, which is synchronous.
        max_staleness: largest accepted staleness tau, in updates, 0 or more; none: no limit. With late = "block", K
            (max_staleness + 1) must be at least the number of workers.
        late: how the limit is kept: "drop" discards older gradients; "block" lets fast workers wait. With gather = K
            and max_staleness = 0, "drop" is synchronous training with W - K backup workers.
        step: how the learning rate depends on staleness, see above; "constant": it does not.
        kappa: weight of the staleness in "static" and "decaying", 0 or more.

    Costs, per step, for M bytes of parameters: a worker sends M in one message, the server W M in W messages; dropped
    gradients, too, are sent and answered. At the end of a run, outside steps, a worker sends two elements and gets M.

        step = max(t_c + 2 (alpha + M/B) + t_apply,  W M/B,  W t_apply)     for K = 1;  the server holds (2 W + 2) M

    Use it if workers differ in speed or may fail. Do not use it with a high learning rate and many workers: the highest
    stable rate falls like 1/tau, and momentum lowers it further. One server sends and receives W M per round of all
    workers; with a fast network and equal workers, `synchronous` is better.

    Example:
        >>> str(AsyncSGD(grads_per_update=2, max_staleness=4, lr_schedule="per_update"))
        'async_sgd:grads_per_update=2,max_staleness=4,lr_schedule=per_update'
    """

    name = "async_sgd"
    paper = papers.GEN_ASYNC

    grads_per_update: Count | None = 1
    max_staleness: int | None = None
    on_stale: Late = "drop"
    lr_schedule: Literal["constant", "static", "decaying", "per_update"] = "static"
    kappa: float = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.on_stale == "block" and self.max_staleness is None:
            raise StrategyError("async_sgd: on_stale=block keeps a bound, and there is none; give max_staleness")

    def serving(self, num_workers: int) -> Serving:
        serving = Serving(
            gather=self.grads_per_update or num_workers, max_staleness=self.max_staleness, late=self.on_stale
        )
        return serving.check(self, num_workers)

    def update(self, task: Task, flat: Tensor, shapes: Sequence[torch.Size], num_workers: int) -> ServerUpdate:
        optimizer = ShardUpdate(task, flat, torch.zeros_like(flat), shapes)
        return _TaskUpdate(self, optimizer, self.serving(num_workers).oldest(num_workers))

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(AsyncSGD(grads_per_update=None), "equals", Synchronous()),
            Equivalence(
                AsyncSGD(grads_per_update=2, max_staleness=0, lr_schedule="per_update"),
                "equals",
                Synchronous(),
                num_workers=2,
            ),
        )

    @property
    def cycle(self) -> int:
        return self.grads_per_update or 1  # steps in which updates of `gather` gradients use those of all workers up

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        numel, tensors = workload.num_parameters, len(workload.parameters)
        updating = cost_terms.update_time(place, place.num_workers, numel, tensors, workload, model)
        state = round(workload.gradient_bytes * workload.optimizer_state)
        return serving_cost(self.serving(place.num_workers), updating, workload, place, batch, model, state=state)


class _TaskUpdate(Stateful):
    """The task's optimizer, with a rate that answers to staleness."""

    saved = ("_optimizer", "_updates")

    def __init__(self, strategy: AsyncSGD, optimizer: ShardUpdate, longest: int) -> None:
        self._strategy, self._optimizer, self._longest, self._updates = strategy, optimizer, longest, 0
        self.gradient = optimizer.gradient

    def apply(self, staleness: Sequence[int]) -> None:
        self._updates += 1
        self._optimizer.apply(self._factor(max(staleness)))

    def _factor(self, oldest: int) -> float:
        """alpha_t / alpha_0."""
        if self._strategy.lr_schedule == "constant":
            return 1.0
        if self._strategy.lr_schedule == "per_update":
            return 1 / max(1, oldest)
        static = 1 / (1 + self._strategy.kappa * self._longest)
        return static / self._updates if self._strategy.lr_schedule == "decaying" else static
