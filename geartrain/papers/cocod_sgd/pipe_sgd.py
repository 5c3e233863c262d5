"""PipeSGD: all-reduces the previous step's gradients while the next ones are computed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from geartrain.core.options.fields import Range, Size
from geartrain.core.strategy import Paper
from geartrain.strategies.compressed.preset import DDPPreset


@dataclass(frozen=True, kw_only=True)
class PipeSGD(DDPPreset):
    """Delays gradients by one step, so that their all-reduce overlaps with an entire step.

        step t, on worker i, weights x_t, the same everywhere:
            g_i(t)    <- gradient at x_t                          while the all-reduce of g_j(t-1) is in flight
            x_(t+1)   <- x_t - lr * sum_j p_j * g_j(t-1)          with the optimizer; x_1 = x_0, with no gradient yet
            start the all-reduce sum_j p_j * g_j(t)

    Here g_i is the gradient of worker i, and p_j worker j's fraction of the samples.

    Every gradient is applied exactly one step later. A task applies the last one at the end of training.

    It takes all options of `ddp`, as in `pipe_sgd:codec=int8`. Unlike `ddp:delay=1`, it does not look ahead.

    Differs from the paper: workers are weighted by their sample counts, which is equivalent for equal batches; the
    paper's compression is a `codec`, and off by default; the delay also applies with a single worker.

    Costs, per worker and step, for M bytes of gradients: an all-reduce, which on a ring of W workers is 2 M (W - 1)/W
    bytes in 2 (W - 1) messages. Memory: two extra copies of the gradients.

        step = max(t_c, A),    t_c: compute time of a step, A: all-reduce time

    Use it if an all-reduce takes about as long as a whole step, so that `ddp` can hide only a part of it. Do
    not use it with more than half the highest stable learning rate of SGD, or with high momentum: with gradients one
    step late, lr * curvature must stay below 1. All workers have the same weights after every step. In your own loop,
    the gradients after backward, which you may clip, are the previous step's sum; the first step updates nothing, and
    the last step's gradients are dropped. Batch-norm statistics stay local to each worker, and parameters without a
    gradient are updated with zero.

    Example:
        >>> str(PipeSGD())
        'pipe_sgd'
    """

    name = "pipe_sgd"
    summary = "all-reduce of gradients in the background of the next step, applied one step late"
    paper = Paper(
        title="Pipe-SGD: A Decentralized Pipelined SGD Framework for Distributed Deep Net Training",
        authors="Youjie Li and others",
        year=2018,
        venue="arXiv 1811.03619",
        section="from memory: a pipeline of width 2, without compression; the analytical model is derived",
    )

    bucket_size: Size | None = None
    delay: Annotated[int, Range(0, 1)] = 1
