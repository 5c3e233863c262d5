"""DASO: gradients averaged inside each machine in every step, models between machines now and then, without waiting."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch.distributed as dist
from torch import Tensor

from geartrain.distributed import cost_terms
from geartrain.distributed.averaging.node_groups import MachineAverage, average_cost, in_each
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Workload, summed
from geartrain.distributed.exchange.grad_reduce import GroupSum
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.strategies.local.dasgd import DaSGD
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.training.authoring import (
    Alone,
    Attachment,
    Context,
    Count,
    Equivalence,
    GradientAttachment,
    Loop,
    Needs,
    Size,
    Strategy,
    StrategyError,
)
from geartrain.training.core.buckets import bucket_layouts, trainable
from geartrain.training.core.initial_sync import share_first

_BETTER, _PATIENCE = 0.95, 2
"""The loss of an epoch falls if it is below this part of the best; so many epochs in which it does not are borne."""


@dataclass(frozen=True, kw_only=True)
class DASO(Strategy):
    """Two levels: every step inside a machine, now and then and without waiting between machines.

        every step, in each of the P machines:
            g <- mean of the machine's gradients,  x <- x - lr * g            with the task's optimizer
        every `period` steps, one worker of each machine, in turn:
            sum_m x_m begins to travel between the machines
        `delay` steps later, on the same workers:
            x <- (2 * delay * x + sum_m x_m) / (2 * delay + P),               the mean for a delay of 0
            and x is handed to the others of the machine
        in the first `warmup` steps, from step `cooldown` on, and in the last step of an epoch:
            x <- mean_m x_m, waited for
        after an epoch, if the loss has not fallen by 5 % in the last three:
            period <- period / 2,  delay <- delay - 1,  both at least 1;  after a period of 1: `longest`, `longest` / 4

    Differs from the paper: epochs are counted in steps, and without `epoch` period and delay do not change; an average
    is merged before the next one starts; gradients are averaged inside a machine in every step (its `local_skip` is 1);
    nothing is rounded to bf16; machines may have different numbers of workers, which are the weights of their models;
    with one machine nothing is merged. After the last step the models are averaged once more.

    Args:
        period: steps between two averages of the machines, 1 or more; the authors' code starts with 4.
        delay: steps that an average takes in the background, 0 to `period`; the authors' code starts with 1. With 0
            workers wait for it.
        warmup: number of first steps in which the machines average their models every time, and wait; the authors' code
            does so for 4 epochs.
        cooldown: first of the last steps, in which they do so again; 0: never. The authors' code does so for the last 4
            epochs.
        epoch: steps of an epoch, after which period and delay may change with the loss; 0: they do not.
        longest: the period that follows after a period of 1; 8 in the authors' code.
        bucket_size: size at which a bucket of gradients is closed; none: one bucket for the whole model.

    Costs, for M bytes of parameters and machines of q workers: in every step an all-reduce of the gradients inside each
    machine, during backward; every `period` steps an all-reduce of the model between P workers, one of each machine, so
    each machine sends 2 M (P - 1)/P bytes, and a broadcast inside it. One extra copy of the gradients and of the model.

        round = period * t_c + max(0, A - delay * t_c) + broadcast,    t_c a step with its all-reduce inside a machine,
                                                                       A the all-reduce between machines

    Use it with several devices per machine on fast links and a slow network between machines, with delay =
    ceil(A / t_c). With one worker per machine it is dasgd. A merge loses part of the progress of the last `delay`
    steps: keep the delay short compared with the period. In your own loop, `epoch` needs the loss of every step:
    `geartrain.attached(optimizer).observe(loss)`. Batch-norm statistics stay local to each worker, and the optimizer's
    state to each machine.

    Example:
        >>> str(DASO(period=8, delay=2))
        'daso:period=8,delay=2'
    """

    name = "daso"
    paper = papers.DASO
    effect = "local"
    needs = Needs(attachable=True)
    on_resize = "own"

    period: Count = 4
    delay: int = 1
    warmup: int = 0
    cooldown: int = 0
    steps_per_epoch: int = 0
    max_period: Count = 8
    bucket_size: Size | None = 25 * 2**20

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.delay > self.period:
            raise StrategyError(
                f"daso: delay={self.delay} is longer than period={self.period}: one exchange is in flight at most.\n"
                "  give a delay from 0 to the period"
            )

    @property
    def cycle(self) -> int:
        return self.period

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        if self.steps_per_epoch and ctx.meta:
            raise StrategyError(f"{self} follows the loss, which meta tensors do not have; leave out steps_per_epoch")
        return Alone() if ctx.num_workers == 1 else _DASO(self, ctx, loop)

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        """Between warm-up and cool-down, at this period and delay. Traffic is the mean over the turns of a machine."""
        compute = cost_terms.slowest(workload, place, batch, model)
        groups, numels = cost_terms.buckets(workload, self.bucket_size)
        sums = [in_each(place, "all_reduce", numel, workload) for numel in numels]
        # Sums inside machines that backward does not hide.
        late = cost_terms.exposed_time(compute, workload, groups, [seconds for seconds, _ in sums], overlap=True)
        step = compute.gradient + late + compute.update
        averaging = average_cost(place, workload)
        travelling, handing = averaging.between, averaging.inside
        exposed = late + (max(0.0, travelling - self.delay * step) + handing) / self.period
        seconds = sum(seconds for seconds, _ in sums) + (travelling + handing) / self.period
        merging = 0.0
        if averaging.machines > 1:
            merging = cost_terms.passes_time(place, 7, 2 + len(workload.parameters), workload, model) / self.period
        return Cost(
            compute=compute.gradient + compute.update + merging,
            exposed_communication=exposed,
            hidden_communication=max(0.0, seconds - exposed),
            sent=summed(
                [*(sent for _, sent in sums), [one.per(self.period) for one in averaging.sent]], place.num_workers
            ),
            memory=cost_terms.worker_memory(
                workload,
                compute.samples,
                gradients="kept" if place.num_workers > 1 else "fresh",
                averaging=workload.gradient_bytes if place.num_workers > 1 else 0,
            ),
            notes=("between warm-up and cool-down",) if self.warmup or self.cooldown else (),
        )

    def equivalences(self) -> tuple[Equivalence, ...]:
        """Where each machine has one worker; with one machine it is `synchronous`."""
        return (
            Equivalence(DASO(period=1, delay=0), "close", Synchronous(), linear=True),
            Equivalence(DASO(delay=0), "equals", LocalSGD()),
            Equivalence(DASO(warmup=1000), "equals", DASO(period=1, delay=0)),
            Equivalence(DASO(cooldown=1), "equals", DASO(period=1, delay=0)),
            Equivalence(DASO(), "equals", DaSGD(local_weight=0.5), num_workers=2),
        )


@dataclass(frozen=True)
class Rhythm:
    """How often machines exchange, and how late, as it follows the loss.

    Attributes:
        period, delay: now.
        best: the lowest loss of an epoch so far.
        waited: epochs since then, or since the period last changed.
    """

    period: int
    delay: int
    best: float = math.inf
    waited: int = 0

    def after(self, loss: float, longest: int) -> Rhythm:
        """What follows on an epoch with this mean loss."""
        if loss < _BETTER * self.best:
            return replace(self, best=loss, waited=0)
        if self.waited < _PATIENCE:
            return replace(self, waited=self.waited + 1)
        if self.period > 1:
            period, delay = self.period // 2, self.delay - 1
        else:
            period, delay = longest, longest // 4
        least = min(self.delay, 1)  # who waits for exchanges goes on to do so
        return replace(self, period=period, delay=least and min(max(delay, 1), period), waited=0)


class _DASO(GradientAttachment):
    """The gradients that it leaves are those of the machine."""

    sums_gradients = False

    def __init__(self, strategy: DASO, ctx: Context, loop: Loop) -> None:
        self._strategy, self._ctx, self._loop = strategy, ctx, loop
        parameters = trainable(loop.model)
        self._average = average = MachineAverage(ctx, parameters)
        super().__init__(
            replace(loop, share=lambda: loop.share() / average.part),
            bucket_layouts(parameters, strategy.bucket_size),
            GroupSum(average.inside),
            average.inside,
            overlap=True,
        )
        self._rhythm = Rhythm(strategy.period, strategy.delay)
        self._loss: Tensor | None = None  # of this worker, summed over the epoch
        self._step = 0
        self._equal = 0  # the last step after which all models were equal; periods are counted from it
        self._begun = 0  # the step after which the last average began
        self._moved = False  # whether the workers were in other machines when their state was saved

    def observe(self, loss: Tensor) -> None:
        if self._strategy.steps_per_epoch:
            self._loss = loss.detach() + (0.0 if self._loss is None else self._loss)

    def after_step(self) -> None:
        self._step += 1
        if self._moved:
            share_first(self._loop, self._ctx)
            self._moved, self._equal = False, self._step
        if self._average.count == 1:
            return
        settings, step, delay = self._strategy, self._step, self._rhythm.delay
        waits = step <= settings.warmup or 0 < settings.cooldown <= step
        if settings.steps_per_epoch and step % settings.steps_per_epoch == 0:
            waits = True
            self._follow_loss()
        if waits:
            self.finish()
            return
        if self._average.in_flight and step == self._begun + delay:
            self._average.merge(kept=2 * delay / (2 * delay + self._average.count))
        if (step - self._equal) % self._rhythm.period == 0:
            self._begun = step
            if delay:
                self._average.begin()
            else:
                self.finish()

    def _follow_loss(self) -> None:
        """Exchange more often where the loss of all workers no longer falls."""
        if self._loss is None:
            raise StrategyError(
                f"{self._strategy} follows the loss, and this loop has told none.\n"
                "  say geartrain.attached(optimizer).observe(loss) in every step, or leave out steps_per_epoch"
            )
        mean = self._loss / (self._strategy.steps_per_epoch * self._ctx.num_workers)
        dist.all_reduce(mean, group=self._ctx.workers)
        self._loss = None
        if self._step > self._strategy.warmup:
            self._rhythm = self._rhythm.after(mean.item(), self._strategy.max_period)

    def finish(self) -> None:
        """All models become their average."""
        if self._average.count > 1 and self._equal < self._step:
            self._average.now()
            self._equal = self._step

    def state_dict(self) -> dict[str, Any]:
        return {
            "step": self._step,
            "equal": self._equal,
            "begun": self._begun,
            "rhythm": asdict(self._rhythm),
            "loss": self._loss,
            "average": self._average.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._step, self._equal, self._begun = state["step"], state["equal"], state["begun"]
        self._rhythm, self._loss = Rhythm(**state["rhythm"]), state["loss"]
        self._moved = not self._average.load_state_dict(state["average"])
