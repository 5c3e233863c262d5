"""AsyncSGD: a parameter server applies gradients on arrival, without waiting for all workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.comm.gradients.sharded_optimizer import FlatShardOptimizer
from geartrain.common.errors import StrategyError
from geartrain.core.optim.hyperparameters import sgd_momentum
from geartrain.core.options.fields import Count
from geartrain.core.strategy import Paper
from geartrain.core.strategy_api import Stateful
from geartrain.strategies.servers.asynchronous import AsyncServerConfig, ServerOptimizer, StalePolicy
from geartrain.strategies.servers.asynchronous_strategy import AsyncServerStrategy


@dataclass(frozen=True, kw_only=True)
class AsyncSGD(AsyncServerStrategy):
    """A server applies the workers' gradients as they arrive.

        worker i:   g <- gradient at w_i;  push g;  w_i <- w
        server:     once K gradients have arrived, the k-th computed tau_k updates ago:
                        w <- w - alpha_t * (1/K) sum_k g_k      the task's optimizer, with lr * alpha_t / alpha_0

        lr_schedule = "damped"       alpha_t = alpha_0 / (1 + tau_max / (1 - m)),   m: SGD's momentum, or else 0
                      "static"       alpha_t = alpha_0 / (1 + tau_max)
                      "decaying"     alpha_t = alpha_0 / (t (1 + tau_max))
                      "per_update"   alpha_t = alpha_0 / max(1, max_k tau_k)

    tau_max is max_staleness or, without a bound, ceil(W / K) - 1. For K = 1 the mean of tau is W - 1.

    Differs from the paper, of which we read only the abstract: K, the learning rate rules and both ways to bound the
    staleness are our interpretation.

    Args:
        grads_per_update: number of gradients K per update; none: those of all workers, which is synchronous.
        max_staleness: largest accepted staleness tau, in updates, 0 or more; none: no limit. With on_stale = "block", K
            (max_staleness + 1) must be at least the number of workers.
        on_stale: how the limit is enforced: "drop" discards older gradients; "block" makes fast workers wait. With
            max_staleness = 0, "drop" is synchronous training with W - K backup workers.
        lr_schedule: how the learning rate depends on staleness, see above; "constant": it does not.

    Costs, per step, for M bytes of parameters: a worker sends M in one message, the server W M in W messages; dropped
    gradients, too, are sent and answered. At the end of a run, outside steps, a worker sends two elements and gets M.

        step = max(t_c + 2 (alpha + M/B) + t_apply,  W M/B,  W t_apply)     for K = 1;  the server holds (2 W + 2) M

    Here W is the number of workers, alpha the latency of a message, B the link bandwidth, t_c the compute time of a
    step, and t_apply the time of an update.

    Use it if workers differ in speed or may fail. Do not use it with a high learning rate and many workers: the highest
    stable learning rate falls like 1/tau, and momentum lowers it further. One server sends and receives W M per round
    of all workers; with a fast network and equal workers, `ddp` is better.

    Example:
        >>> str(AsyncSGD(grads_per_update=2, max_staleness=4, lr_schedule="per_update"))
        'async_sgd:grads_per_update=2,max_staleness=4,lr_schedule=per_update'
    """

    name = "async_sgd"
    summary = "asynchronous parameter server: gradients are applied as they arrive"
    paper = Paper(
        title="Distributed SGD Generalizes Well Under Asynchrony",
        authors="Jayanth Regatti, Gaurav Tendolkar, Yi Zhou, Abhishek Gupta, Yingbin Liang",
        year=2019,
        venue="57th Allerton Conference, arXiv 1909.13391",
        section="abstract; the algorithm is the standard interpretation of it, the analytical models are derived",
    )

    grads_per_update: Count | None = 1
    max_staleness: int | None = None
    on_stale: StalePolicy = "drop"
    lr_schedule: Literal["constant", "damped", "static", "decaying", "per_update"] = "damped"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.on_stale == "block" and self.max_staleness is None:
            raise StrategyError("async_sgd: on_stale=block needs a staleness bound; give max_staleness")

    def server_config(self, num_workers: int) -> AsyncServerConfig:
        config = AsyncServerConfig(
            grads_per_update=self.grads_per_update or num_workers,
            max_staleness=self.max_staleness,
            on_stale=self.on_stale,
        )
        return config.check(self, num_workers)

    def make_server_optimizer(self, optimizer: FlatShardOptimizer, num_workers: int) -> ServerOptimizer:
        max_staleness = self.server_config(num_workers).staleness_bound(num_workers)
        return StalenessScaledUpdate(self.lr_schedule, optimizer, max_staleness)

    @property
    def steps_per_period(self) -> int:
        return self.grads_per_update or 1  # After this many steps, no gradient is left waiting for an update.


class StalenessScaledUpdate(Stateful):
    """Steps the task's optimizer with a learning rate that depends on staleness."""

    saved = ("_optimizer", "_updates")

    def __init__(self, lr_schedule: str, optimizer: FlatShardOptimizer, max_staleness: int) -> None:
        self._lr_schedule = lr_schedule
        self._optimizer = optimizer
        self._max_staleness = max_staleness
        self._updates = 0
        _, self.gradient = optimizer.shards[0]

    def apply(self, staleness: Sequence[int]) -> bool:
        self._updates += 1
        self._optimizer.clip_and_step(self._lr_factor(max(staleness)))
        return True

    def advance_lr_schedule(self) -> None:
        self._optimizer.advance_lr_schedule()

    def _lr_factor(self, oldest: int) -> float:
        """Return the learning rate multiplier for an update whose stalest gradient is `oldest` updates old."""
        if self._lr_schedule == "constant":
            return 1.0
        if self._lr_schedule == "per_update":
            return 1 / max(1, oldest)
        if self._lr_schedule == "damped":
            # A delay of tau limits lr * curvature to about (1 - momentum) / tau.
            momentum = sgd_momentum(self._optimizer.optimizer)
            return 1 / (1 + self._max_staleness / (1 - momentum))
        factor = 1 / (1 + self._max_staleness)
        if self._lr_schedule == "decaying":
            factor /= self._updates
        return factor
