"""DaSGD: local SGD whose averages are merged `delay` steps after they began."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Literal

from geartrain.compare.conformance.claims import Equivalence
from geartrain.compare.conformance.local_claims import LocalSGDClaims
from geartrain.core.options.fields import Range
from geartrain.core.strategy import Paper
from geartrain.papers.shared.baselines import equals_baseline
from geartrain.simulator.descriptions import describes
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.local.local_sgd import LocalSGD


@dataclass(frozen=True, kw_only=True)
class DaSGD(LocalSGD):
    """Local SGD whose model averaging overlaps with the next `delay` steps.

        w_i(t+1) = w_i(t) - lr * g_i(t)                          every step, with the task's optimizer
        at t = m * period:          w_avg <- sum_j p_j * w_j(t)  starts asynchronously
        at t = m * period + delay:  w_i <- a * w_i + (1 - a) * w_avg                         merge=blend
                                    w_i <- w_i + (1 - a) * (w_avg - w_i(m * period))         merge=displacement

    Here g_i is the gradient of worker i, and p_j worker j's fraction of the samples.

    The factor a is `local_weight`. After a blend, the mean model is a * (mean before) + (1 - a) * w_avg, so a fraction
    1 - a of the progress of the overlapped steps is lost. A displacement keeps all of it.

    It is a preset of `local_sgd`, and takes all its options.

    Differs from the paper: workers are weighted by their sample counts, which is equivalent for equal batches; with a
    delay of 0 all workers are merged, while the authors' code merges only the last one; merge=displacement is our
    addition; after the last step the models are averaged once more.

    Args:
        period: steps between two averages, 1 or more; 4 in the authors' script.
        delay: steps between the start of an average and its use, 0 to `period`; 1 in the authors' script.
        local_weight: weight of the worker's own model when it is merged with the average, 0 to 1; 0.25 in the authors'
            script.
        merge: "blend" as in the paper; "displacement" adds the change that averaging made, so that no progress is lost;
            for comparison.

    Costs, per worker and step, for M bytes of parameters: 1/period of an all-reduce, which on a ring of W workers is
    2 M (W - 1)/W bytes in 2 (W - 1) messages. Memory: two float32 copies of the model, three with "displacement".

        round = period * t_c + max(0, A - delay * t_c),    t_c: compute time of a step, A: all-reduce time

    Use it on a slow network, with delay = ceil(A / t_c), which hides the whole all-reduce. A blend loses a fraction 1 -
    `local_weight` of the progress of the last `delay` steps: keep delay / period small, or raise the learning rate.
    Batch-norm statistics and the optimizer's state stay local to each worker. All workers must take the same number of
    steps. A single worker blends with its own older model.

    Example:
        >>> str(DaSGD(period=8, delay=2))
        'dasgd:period=8,delay=2'
    """

    name = "dasgd"
    summary = "local SGD that averages in the background and applies the average some steps later"
    paper = Paper(
        title="DaSGD: Squeezing SGD Parallelization Performance in Distributed Training Using Delayed Averaging",
        authors="Qinggang Zhou, Yawen Zhang, Pengcheng Li, Xiaoyong Liu, Jun Yang, Runsheng Wang, Ru Huang",
        year=2020,
        venue="arXiv 2006.00441",
        section="abstract and the authors' code, whose training script has these defaults",
    )

    delay: int = 1
    local_weight: Annotated[float, Range(0, 1)] = 0.25
    merge: Literal["displacement", "blend"] = "blend"
    offload_state: bool = False


@describes(DaSGD)
class DaSGDClaims(LocalSGDClaims):
    """The results that `dasgd` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        fully_delayed = DaSGD(period=5, delay=5, local_weight=0.0, merge="displacement")
        return (
            Equivalence(DaSGD(period=1, delay=0, local_weight=0.0), "close", DDP(), needs_linear_optimizer=True),
            Equivalence(DaSGD(delay=0, local_weight=0.0), "equals", LocalSGD()),
            Equivalence(DaSGD(period=2, delay=0, local_weight=0.0), "equals", LocalSGD(period=2)),
            *equals_baseline(fully_delayed, "cocod_sgd"),
            *equals_baseline(DaSGD(period=1, delay=1, local_weight=0.0, merge="displacement"), "cocod_sgd:period=1"),
            Equivalence(DaSGD(delay=0), "equals", Single(), num_workers=1),
            Equivalence(DaSGD(merge="displacement"), "equals", Single(), num_workers=1),
        )
