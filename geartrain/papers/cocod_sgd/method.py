"""CoCoDSGD: the models of one period are averaged while the workers take the steps of the next."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.compare.conformance.claims import Equivalence
from geartrain.compare.conformance.local_claims import LocalSGDClaims
from geartrain.core.options.fields import Count
from geartrain.core.strategy import Paper
from geartrain.simulator.descriptions import describes
from geartrain.strategies.local.local_sgd import LocalSGD


@dataclass(frozen=True, kw_only=True)
class CoCoDSGD(LocalSGD):
    """Local SGD whose model averaging overlaps with the next period.

        x_i(t+1) = x_i(t) - lr * g_i(t)                          every step, with the task's optimizer
        at t = m * period:
            x_i <- x_avg + (x_i - s_i)                           once an average is in flight: wait for it
            s_i <- x_i,   x_avg <- sum_j p_j * s_j               starts now, and is awaited one period later

        hence, for t >= period and t' = (floor(t / period) - 1) * period,
            x_i(t)         = x_avg(t') - lr * sum of g_i(t') ... g_i(t - 1)
            x_avg(t + 1)   = x_avg(t) - lr * sum_j p_j * g_j(t)

    Here g_i is the gradient of worker i, and p_j worker j's fraction of the samples.

    It is `local_sgd` with a `delay` of one period, and takes all its options.

    Differs from the paper: nothing is sent in the first period, in which all models start equal; after the last step
    the models are averaged once more; momentum, which the paper does not analyse, stays local, and so do batch-norm
    statistics.

    Args:
        period: steps between two averages, 1 or more. We could not read the paper's values; 5 is our choice.
        delay: steps that overlap each exchange; none: until the next one starts, as in the paper.

    Costs, per worker and step, for M bytes of parameters: 1/period of an all-reduce, which on a ring of W workers is
    2 M (W - 1)/W bytes in 2 (W - 1) messages. Memory: three float32 copies of the model.

        round = max(period * t_c, A),    t_c: compute time of a step, A: all-reduce time

    Use it if an all-reduce takes no longer than a period: then it is completely hidden, and no progress is lost. A
    model can differ from the mean by up to 2 periods of steps, twice as many as with local SGD, so do not use it if
    data differs greatly between workers. For the paper's batches in proportion to speed, add `--batch-split speed`.
    Batch-norm statistics and the optimizer's state stay local to each worker. All workers must count the same number of
    steps.

    Example:
        >>> str(CoCoDSGD(period=8))
        'cocod_sgd:period=8'
    """

    name = "cocod_sgd"
    summary = "local SGD that averages models in the background of the next period"
    paper = Paper(
        title="Faster Distributed Deep Net Training: Computation and Communication Decoupled "
        "Stochastic Gradient Descent",
        authors="Shuheng Shen, Linli Xu, Jingchang Liu, Xianfeng Liang, Yifei Cheng",
        year=2019,
        venue="IJCAI 2019, arXiv 1906.12043",
        section="abstract and the appendix's equations 9 and 10",
    )

    period: Count = 5
    delay: int | None = None  # type: ignore[assignment]
    offload_state: bool = False

    @property
    def delay_steps(self) -> int:
        if self.delay is None:
            return self.period // self.fragments
        return self.delay


@describes(CoCoDSGD)
class CoCoDSGDClaims(LocalSGDClaims):
    """The results that `cocod_sgd` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(CoCoDSGD(period=2), "equals", LocalSGD(period=2, delay=2)),)
