"""DiLoCo: many local steps, then an outer optimizer that treats their mean update as a gradient."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.core.options.fields import Count
from geartrain.core.strategy import Paper
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.strategies.local.options import OuterOptimizerOption


@dataclass(frozen=True, kw_only=True)
class DiLoCo(LocalSGD):
    """Local steps with an inner optimizer, and an outer Nesterov step with their average.

        w_i  <- inner step with g_i                      every step, with the task's optimizer; the paper's is AdamW
        every `period` steps:
            delta <- sum_j p_j * (theta - w_j)                   the outer gradient, one all-reduce
            v     <- outer_momentum * v + delta
            theta <- theta - outer_lr * (delta + outer_momentum * v)   Nesterov
            w_i   <- theta
        g_i  <- sum_j p_j * g_j                          in the first `warmup` steps; theta is the model after them

    Here g_i is the gradient of worker i, p_j worker j's fraction of the samples, and theta the shared model.

    It is a preset of `local_sgd`, and takes all its options, as in `diloco:period=50,codec=int8,delay=10`.

    Differs from the paper: the inner optimizer is the task's, which need not be AdamW; a final outer step covers any
    remaining inner steps. The paper starts from a model that was trained synchronously, as with `warmup`.

    Args:
        period: inner steps per outer step, 1 or more; 500 in the paper (quoted from memory), 20 here, for short runs.
        outer_optimizer: as in `local_sgd`; the paper's is "nesterov", with learning rate 0.7 and momentum 0.9.

    Costs, per worker and round, for M bytes of float32 parameters: an all-reduce, which on a ring of W workers is
    2 M (W - 1)/W bytes. Memory: three float32 copies of the model: theta, v and the change.

        round = period * t_c + A,    t_c: compute time of a step, A: all-reduce time

    Use it on very slow networks, for example between sites, with the shortest period that the network allows. When
    training from scratch, give it a `warmup` and a large batch per worker: without them it learned much less than DDP.
    The inner optimizer is that of the task or your loop; its state and batch-norm statistics stay local to each worker.
    All workers must count the same number of steps.

    Example:
        >>> str(DiLoCo(period=500))
        'diloco:period=500'
    """

    name = "diloco"
    summary = "many local steps, then an outer Nesterov step on the averaged change"
    paper = Paper(
        title="DiLoCo: Distributed Low-Communication Training of Language Models",
        authors="Arthur Douillard and others",
        year=2023,
        venue="arXiv 2311.08105",
        section="algorithm 1, from memory",
    )

    period: Count = 20
    outer_optimizer: OuterOptimizerOption | object = "nesterov"
