"""DiLoCo: many local steps, and an outer optimizer that takes what they changed on average for a gradient."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from geartrain.distributed.averaging.periodic import Averaging, Merge, ModelAveraging
from geartrain.distributed.exchange.schedule import Every
from geartrain.strategies import papers
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.training.authoring import Attachment, Context, Count, Equivalence, Loop, Momentum, Positive


@dataclass(frozen=True, kw_only=True)
class DiLoCo(ModelAveraging):
    """Local steps with an inner optimizer, and an outer Nesterov step with their average.

        w_i  <- inner step with g_i                      every step, with the task's optimizer; the paper's is AdamW
        every `period` steps:
            delta <- theta - sum_j p_j * w_j                     the outer gradient, one all-reduce
            v     <- momentum * v + delta
            theta <- theta - outer_lr * (delta + momentum * v)   Nesterov
            w_i   <- theta

    Differs from the paper: the inner optimizer is the task's, so it is AdamW where the task's is; the model travels,
    and is subtracted from theta afterwards, which is the same as the p_j add up to 1; after the last step there is one
    more outer step for the inner ones since the one before.

    Args:
        period: inner steps per outer step, 1 or more; 500 in the paper (recalled), 20 here, for short runs.
        outer_lr: learning rate of the outer optimizer, above 0; 0.7 in the paper (recalled).
        momentum: momentum of the outer optimizer, 0 or more and below 1; 0.9 in the paper (recalled).

    Costs, per worker and step, for M bytes of parameters: 1/period of an all-reduce, with a ring 2 M (W - 1)/W bytes in
    2 (W - 1) messages. Three extra copies of the model: theta, v and what travels.

        round = period * t_c + A,    t_c a step, A the all-reduce

    Use it on very slow networks, for example between sites, with hundreds of steps per period: the outer momentum
    compensates for the rare averages. With a period of a few steps, `local_sgd` learns as well and needs less memory.
    The inner optimizer is that of the task or your loop; its state and batch-norm statistics stay local to each worker.
    All workers must take the same number of steps.

    Example:
        >>> str(DiLoCo(period=500))
        'diloco:period=500'
    """

    name = "diloco"
    paper = papers.DILOCO
    plain_alone = False

    period: Count = 20
    outer_lr: Positive = 0.7
    outer_momentum: Momentum = 0.9

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        return _DiLoCo(self, ctx, loop)

    def equivalences(self) -> tuple[Equivalence, ...]:
        plain = DiLoCo(period=4, outer_lr=1.0, outer_momentum=0.0)
        return (Equivalence(plain, "close", LocalSGD(), tolerance=1e-5),)

    def merge_work(self, num_tensors: int, num_workers: int) -> Merge:
        # Copy into the flat tensor and weigh; delta, v and theta in seven; copy back tensor by tensor.
        return Merge(passes=24, kernels=9 + num_tensors, copies=3)


class _DiLoCo(Averaging):
    saved = (*Averaging.saved, "_theta", "_velocity")

    def __init__(self, strategy: DiLoCo, ctx: Context, loop: Loop) -> None:
        super().__init__(ctx, loop, Every(period=strategy.period))
        self._lr, self._momentum = strategy.outer_lr, strategy.outer_momentum
        self._theta = self._average.copy_of_parameters()
        self._velocity = [torch.zeros_like(theta) for theta in self._theta]

    def after_step(self) -> None:
        super().after_step()
        if self._schedule.due(self._step):
            self._outer_step()

    @torch.no_grad()
    def _outer_step(self) -> None:
        self._average.start()
        self._average.wait()
        for theta, velocity, delta in zip(self._theta, self._velocity, self._average.flats, strict=True):
            delta.neg_().add_(theta)
            velocity.mul_(self._momentum).add_(delta)
            theta.add_(delta.add_(velocity, alpha=self._momentum), alpha=-self._lr)
            delta.copy_(theta)
        self._average.replace()
        self._apart = False

    def finish(self) -> None:
        """One more outer step for the inner ones that it has not seen."""
        if self._apart:
            self._outer_step()
