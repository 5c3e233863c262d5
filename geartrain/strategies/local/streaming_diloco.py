"""Streaming DiLoCo: the fragments of a model take their outer steps in turn, while the inner steps continue."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from geartrain.core.options.fields import Count, Range
from geartrain.core.strategy import Paper
from geartrain.strategies.local.diloco import DiLoCo


@dataclass(frozen=True, kw_only=True)
class StreamingDiLoCo(DiLoCo):
    """DiLoCo that synchronizes one fragment of the model at a time, and overlaps that with the inner steps.

        w_i <- inner step with g_i                       every step
        every `period` steps for each fragment; the fragments take turns at even intervals:
            delta <- sum_j p_j * (theta - w_j)           an all-reduce, which starts `delay` steps earlier
            v     <- outer_momentum * v + delta
            theta <- theta - outer_lr * (delta + outer_momentum * v)
            w_i   <- local_weight * w_i + (1 - local_weight) * theta

    Here g_i is the gradient of worker i, p_j worker j's fraction of the samples, and theta the shared model.

    It is a preset of `local_sgd`, and takes all its options. The paper also sends four bits per value: `codec=int4`.

    Differs from the paper: a fragment is a run of consecutive tensors, where the paper prefers every n-th layer; the
    paper's four bits are a floating-point format; the schedule is that of torchft; a final outer step covers any
    remaining inner steps, so that all workers end with theta.

    Args:
        fragments: number of parts of the model, of about equal size; at most `period`.
        delay: inner steps that overlap each exchange, at most period / fragments; the paper's tau.
        local_weight: weight of a worker's own parameters in the merge, from 0 to 1; the paper's alpha.

    Costs as many bytes and as much memory as `diloco`, in `fragments` smaller all-reduces per period. Each is hidden
    if it takes less than `delay` steps.

        round = period * t_c + sum_k max(0, A_k - delay * t_c),    t_c: step time, A_k: all-reduce time of fragment k

    Use it instead of `diloco` if the pause for the all-reduce is a large part of a period. Raise `delay` until the
    communication is hidden. All workers must count the same number of steps.

    Example:
        >>> str(StreamingDiLoCo(period=100, fragments=8, delay=5))
        'streaming_diloco:period=100,fragments=8,delay=5'
    """

    name = "streaming_diloco"
    summary = "DiLoCo that synchronizes one fragment of the model at a time, in the background"
    paper = Paper(
        title="Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch",
        authors="Arthur Douillard and others",
        year=2025,
        venue="arXiv 2501.18512",
        section="algorithm 2 from memory, and torchft's code",
    )

    fragments: Count = 4
    delay: int = 1
    merge: Literal["displacement", "blend"] = "blend"
    local_weight: Annotated[float, Range(0, 1)] = 0.5
