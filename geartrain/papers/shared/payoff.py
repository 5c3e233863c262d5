"""Finds where a method that cannot run the leaderboard's jobs beats what people run today, on a job of its own."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import groupby, pairwise
from statistics import fmean

import numpy as np

from geartrain.common.number_format import format_workers
from geartrain.papers.shared.estimates import Values
from geartrain.papers.shared.findings import LinePlot, Payoff, TodayComparison, against_today
from geartrain.papers.shared.intervals import is_gain
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.quantities import QUANTITIES, QuantityName
from geartrain.papers.shared.tuning import Timeable, step_time, tune
from geartrain.reports.charts import ChartAxis

_BREAK_EVEN_PRECISION = 1.04


def find_payoff(
    lab: Lab,
    job: FullSizeJob,
    methods: Mapping[str, Timeable],
    quantity: QuantityName,
    *,
    measure: str = "step time",
    sample_ratios: Values = 1.0,
    baselines: Sequence[Timeable] = ("ddp",),
    factors: Sequence[float] = (),
) -> TodayComparison:
    """Compare a method with the fastest of `baselines`, as one property of the cluster changes. Both sides are tuned.

    Args:
        job: The paper's setting.
        methods: By label. All are drawn, and the first is judged. Options that they name are not tuned.
        quantity: What the method is for.
        measure: What is compared, such as "time to 87 % accuracy".
        sample_ratios: For each seed, the samples that the baselines need over those that the methods need.
            They are taken to hold for the whole sweep.
        baselines: What people run for such a job.
        factors: The multiples of the job's own value, if not those of `QUANTITIES`.
    """
    swept = QUANTITIES[quantity]
    placement = job.placement()
    factors = lab.pick(short=[1.0], default=sorted({1.0, *(factors or swept.factors)}))
    ours = next(iter(methods))

    def value_at(factor: float) -> float:
        return swept.scale(placement, factor)[1]

    @cache
    def fastest(label: str | None, factor: float) -> tuple[float, str]:
        """Return the step time and the configuration of the method `label`, or for None those of the best baseline."""
        changed = replace(job, cluster=swept.scale(placement, factor)[0])
        tuned = [tune(changed, method) for method in (baselines if label is None else [methods[label]])]
        return min((step_time(changed, method), str(method)) for method in tuned)

    def speedups(factor: float, label: str = ours) -> list[float]:
        per_sample = fastest(None, factor)[0] / fastest(label, factor)[0]
        return [per_sample * ratio for ratio in np.atleast_1d(sample_ratios).tolist()]

    drawn = sorted([*factors, *(math.sqrt(low * high) for low, high in pairwise(factors))])
    with lab.stage(f"comparing {ours} with its baselines across {quantity}"):
        lines = {label: [(value_at(factor), fmean(speedups(factor, label))) for factor in drawn] for label in methods}
        ranges = winning_ranges(speedups, drawn)

    title = f"Against what people run today on {format_workers(job.workers)}"
    payoff = Payoff(
        method=ours,
        setting=value_at(1.0),
        baselines=[(value_at(factor), fastest(None, factor)[1]) for factor in factors],
        faster=[(value_at(low), value_at(high)) for low, high in ranges],
        plot=LinePlot(title, swept.axis, ChartAxis(title="predicted speedup"), lines),
    )
    return replace(against_today(fastest(None, 1.0)[1], measure, speedups(1.0)), payoff=payoff)


def winning_ranges(speedups: Callable[[float], Sequence[float]], points: Sequence[float]) -> list[tuple[float, float]]:
    """Return the ranges in which the mean of `speedups(point)` over the seeds is above 1.

    They end at break-even points, or with the rising `points`. A range counts only if it has a clear gain somewhere.
    """

    def wins(point: float) -> bool:
        return fmean(speedups(point)) > 1

    def break_even(inside: float, outside: float) -> float:
        while max(inside / outside, outside / inside) > _BREAK_EVEN_PRECISION:
            middle = math.sqrt(inside * outside)
            if wins(middle):
                inside = middle
            else:
                outside = middle
        return math.sqrt(inside * outside)

    ranges = []
    for _, group in groupby(points, key=wins):
        run = list(group)
        if not any(is_gain(speedups(point)) for point in run):
            continue
        before = max((point for point in points if point < run[0]), default=run[0])
        after = min((point for point in points if point > run[-1]), default=run[-1])
        ranges.append((break_even(run[0], before), break_even(run[-1], after)))
    return ranges
