"""LocalSGD: every worker takes steps of its own, and every `period` steps they combine their changes.

All methods with local steps build on it. `options.py` has its options, `hooks.py` its schedule, and `fragment.py` a
round's arithmetic.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar

import torch

from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.hooks import NoOpHooks, StepHooks, TrainingLoop
from geartrain.core.optim.shardability import is_optimizer_shardable
from geartrain.core.options.user_part import UserPart
from geartrain.core.strategy import OnLostWorker, Paper, Requirements, Roles
from geartrain.strategies.local.hooks import LocalSGDHooks
from geartrain.strategies.local.options import LocalStepOptions

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task
    from geartrain.core.task_worker import TaskWorker
    from geartrain.core.worker import Service


@dataclass(frozen=True, kw_only=True)
class LocalSGD(LocalStepOptions):
    """Workers train independently, and every few steps combine the changes that they made to a shared model.

        w_i   <- step with g_i                           every step, with the task's optimizer
        every `period` steps:
            delta <- sum_j p_j * codec(theta - w_j)      in float32; it may take `delay` steps
            theta <- outer step with the gradient delta  by default theta - delta, the mean of the models
            w_i   <- theta                               plus the steps taken meanwhile; see `merge`
        g_i   <- sum_j p_j * g_j                         in the first `warmup` steps: synchronous SGD

    Here g_i is the gradient of worker i, p_j worker j's weight, and theta the shared model.

    With the defaults this is local SGD, and with `warmup` post-local SGD. Its options are independent of each other,
    and `diloco`, `streaming_diloco` and the other presets only set them.

    Differs from the paper: a last round covers the steps after the last full period.

    Args:
        period: steps between two rounds of a weight, 1 or more.
        period_seconds: the time that a worker has for the steps of a period; none: no limit. One that is too slow sits
            some out, but never the first or the last. Give a `period` that the fastest takes in this time. With clients
            or `weights=equal`, changes are normalized by their steps, as in FedNova.
        warmup: number of synchronous steps at the start, whose gradients are aggregated but not compressed. Periods
            count from their end.
        fragments: number of parts of the model, of about equal size, whose rounds end in turn, at even intervals.
        split_tensors: whether a fragment may end within a tensor, so that the fragments are equal even if one tensor
            holds most of the weights.
        delay: steps that overlap each exchange, from 0 to period / fragments.
        merge: how a delayed result enters a worker's weights. "displacement" keeps the steps taken meanwhile;
            "blend" keeps only the fraction `local_weight` of them.
        local_weight: fraction of its difference from the shared model that a worker keeps, from 0 to 1.
        outer_optimizer: "sgd", which by default takes the mean; "nesterov"; "adam", with FedAdam's second decay of
            0.99 and epsilon of 0.001; or any optimizer class, such as `torch.optim:RMSprop+alpha=0.9`, or in Python
            `functools.partial(torch.optim.RMSprop, alpha=0.9)`.
        outer_lr: its learning rate; none: 1 for "sgd", 0.7 for "nesterov", 0.01 for "adam".
        outer_momentum: its momentum, or Adam's first decay; none: 0 for "sgd", otherwise 0.9.
        inner_optimizer: "task": the task's own. "muon": `geartrain.MuonWithAdamW` in its place, as in MuLoCo (arXiv
            2505.23725), with the task's schedule and, if it uses Adam or AdamW, its learning rate and weight decay.
        weights: "samples": p_j is the client's share of the members' data, as in FedAvg, or without clients the
            worker's share of the batch; "equal": 1/W, as in local SGD.
        local_epochs: passes over its own data that a client makes in a round, after which it waits; none: it takes
            `period` steps. The period is raised to the steps of the largest client, unless a function loads clients
            as they are drawn.
        reset_optimizer: whether each round starts with a new inner optimizer, as in FedAvg. Otherwise every client
            keeps its optimizer's state between its rounds, which takes memory for each that has been drawn.
        offload_state: above 4 million trained parameters, keep all copies of the model in host memory, and process a
            round in buckets. That needs under 2 bytes of device memory per parameter, but adds copies and latency.
            An elastic job offloads only on nodes whose device memory is short.

    Costs, per worker and round, for M bytes of float32 parameters without a codec: an all-reduce, which on a ring of W
    workers is 2 M (W - 1)/W bytes. Memory: two float32 copies of the model, and one more each for a delayed
    displacement, for error feedback and for each moment of the outer optimizer.

        round = period * t_c + sum_k max(0, A_k - delay * t_c),    t_c: step time, A_k: exchange time of fragment k

    Use it if the network is slow compared with a step: it communicates `period` times less often. Then add
    `codec=int8`, and a `delay` that hides the rest. With a long period, do not use it if data differs greatly between
    workers, because models drift apart. Batch-norm statistics and the inner optimizer's state stay local to each
    worker. All workers must count the same number of steps, also those that they or a gradient scaler skip.

    Example:
        >>> str(LocalSGD(period=8, codec="int8", delay=8))
        'local_sgd:period=8,delay=8,codec=int8'
    """

    name = "local_sgd"
    sends_gradients = False
    summary = (
        "workers train alone and combine their changes every few steps; takes any codec, delay and outer optimizer"
    )
    paper = Paper(
        title="Local SGD Converges Fast and Communicates Little",
        authors="Sebastian U. Stich",
        year=2018,
        venue="arXiv 1805.09767",
        section="from memory; post-local SGD is arXiv 1808.07217; the default period is our choice",
    )
    effect = "local"
    on_lost_worker: ClassVar[OnLostWorker] = "survives"
    on_resize = "own"

    def is_idle(self, ctx: Context) -> bool:
        """Return whether rounds would change nothing, because this worker is alone."""
        is_alone = ctx.num_workers == 1 and not ctx.members_can_change
        return is_alone and self.is_plain_on_one_worker and not ctx.changes_clients

    def create_hooks(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        """Return this worker's hooks. A subclass may return its own `LocalSGDHooks`."""
        if self.is_idle(ctx):
            return NoOpHooks()
        return LocalSGDHooks(self, ctx, loop)

    # --- training -----------------------------------------------------------------------------------------------------

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        self._reject_checkpointing_in_attach()
        self._check_outer_optimizer()
        if self.inner_optimizer == "muon":
            raise StrategyError(
                f"{self} cannot replace the optimizer of your own loop.\n"
                "  leave out inner_optimizer, and use geartrain.MuonWithAdamW(model) as the optimizer"
            )
        return self.create_hooks(ctx, loop)

    def bind(self, ctx: Context, task: Task) -> TaskWorker | Service:
        if self.exchange == "server":
            from geartrain.comm.exchange.server_rank import bind_with_server
            from geartrain.strategies.local.server_model import OuterModel

            create_optimizer = None if self.takes_the_mean else self.create_outer_optimizer
            model = OuterModel(create_optimizer, is_elementwise=not isinstance(self.outer_optimizer, UserPart))
            parts = self.exchange_options.exchange_parts
            return bind_with_server(ctx, parts, lambda: self.bind_worker(ctx, task), model)
        return self.bind_worker(ctx, task)

    def bind_worker(self, ctx: Context, task: Task) -> TaskWorker:
        if self.inner_optimizer == "muon":
            from geartrain.strategies.local import inner_muon

            return replace(self, inner_optimizer="task").bind_worker(ctx, inner_muon.task_with_muon(task))
        return super().bind_worker(ctx, task)

    def roles(self, num_workers: int) -> Roles:
        return self.exchange_options.exchange_roles(num_workers)

    def check_task(self, task: Task, num_workers: int) -> None:
        self._check_outer_optimizer()
        if self.inner_optimizer == "muon":
            from geartrain.strategies.local import inner_muon

            inner_muon.check_muon_fits(task, str(self))

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        if self.inner_optimizer == "muon":
            from geartrain.strategies.local import inner_muon

            return inner_muon.muon_warnings(task)
        return ()

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """Keep this worker's replica, and redistribute the residuals so that their sum stays the same."""
        from geartrain.checkpoint.resharding import reshard_exchange_state

        state = dict(super().reshard_state(states, rank, num_workers))
        if state["hooks"]:
            exchange = reshard_exchange_state(states, rank, num_workers)["hooks"]
            state["hooks"] = {**state["hooks"], "residuals": exchange["residuals"], "local": exchange["local"]}
        return state

    # --- declarations -------------------------------------------------------------------------------------------------

    @property
    def requirements(self) -> Requirements:
        whole_model = self.inner_optimizer == "muon"
        if isinstance(self.outer_optimizer, UserPart):
            optimizer = self.create_outer_optimizer([torch.zeros(2, 2)])
            whole_model = whole_model or not is_optimizer_shardable(optimizer, "element")
        position_dependent = self.fragments > 1 or not self.exchange_options.is_lossless
        return Requirements(
            attachable=self.local_epochs is None,
            whole_model=whole_model,
            position_dependent=position_dependent,
            dynamic_batch_size=self.period_seconds is not None,
        )

    @property
    def supports_elastic(self) -> bool:
        # Who trains is decided among a fixed set of workers, and a server belongs to one launch.
        return self.local_epochs is None and self.exchange != "server"

    @property
    def is_plain_on_one_worker(self) -> bool:
        """Whether a single worker trains exactly like a plain loop, so that it can skip the rounds."""
        loses_steps = self.delay_steps > 0 and self.merge == "blend"
        has_plain_steps = self.inner_optimizer == "task" and self.local_epochs is None and not self.reset_optimizer
        return self.takes_the_mean and not loses_steps and has_plain_steps

    @property
    def steps_per_period(self) -> int:
        return self.period

    @property
    def profiling_steps(self) -> int:
        if self.delay_steps == self.period:  # the first period has no exchange to wait for
            return self.warmup + self.period
        return self.warmup
