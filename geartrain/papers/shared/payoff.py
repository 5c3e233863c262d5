"""Compares a method that cannot run the leaderboard's jobs with what people run today, on a job of its own."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from statistics import fmean

import numpy as np

from geartrain.common.number_format import format_workers
from geartrain.papers.shared.estimates import Values, format_ratios
from geartrain.papers.shared.findings import LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.quantities import QUANTITIES, QuantityName
from geartrain.papers.shared.tuning import Timeable, step_time, tune
from geartrain.reports.charts import ChartAxis


@dataclass(frozen=True, kw_only=True)
class Payoff:
    """A method's speedup over the fastest baseline: in the paper's setting, and as a plot over other clusters."""

    baseline: str
    speedup: float
    table: ResultTable
    plot: LinePlot


def against_today(baseline: str, measure: str, ratios: Values) -> ResultTable:
    """Return the speedup of the paper's method over `baseline`, in a `measure` such as "step time"."""
    rows = [[baseline, measure, format_ratios(ratios)]]
    return ResultTable("Comparison with common practice", ["baseline", "measure", "speedup"], rows)


def find_payoff(
    lab: Lab,
    job: FullSizeJob,
    label: str,
    method: Timeable,
    quantity: QuantityName,
    *,
    measure: str = "step time",
    sample_ratios: Values = 1.0,
    baselines: Sequence[Timeable] = ("ddp",),
    factors: Sequence[float] = (),
) -> Payoff:
    """Compare a method with the fastest of `baselines`, as one property of the cluster changes. Both sides are tuned.

    Args:
        job: The paper's setting.
        label, method: Its name in the plot, and the method. Options that it names are not tuned.
        quantity: What the method is for.
        measure: What is compared, such as "time to 87 % accuracy".
        sample_ratios: For each seed, the samples that the baselines need over those that the method needs.
            They are taken to hold for the whole sweep.
        baselines: What people run for such a job.
        factors: The multiples of the job's own value, if not those of `QUANTITIES`.
    """
    swept = QUANTITIES[quantity]
    placement = job.placement()
    factors = lab.pick(short=[1.0], default=sorted({1.0, *(factors or swept.factors)}))

    @cache
    def compare(factor: float) -> tuple[str, list[float]]:
        """Return the fastest baseline with its options, and the speedup over it for each seed."""
        changed = replace(job, cluster=swept.scale(placement, factor)[0])
        tuned = [tune(changed, baseline) for baseline in baselines]
        seconds, name = min((step_time(changed, baseline), str(baseline)) for baseline in tuned)
        per_sample = seconds / step_time(changed, tune(changed, method))
        return name, [per_sample * ratio for ratio in np.atleast_1d(sample_ratios).tolist()]

    drawn = sorted([*factors, *(math.sqrt(low * high) for low, high in pairwise(factors))])
    with lab.stage(f"comparing {label} with its baselines across {quantity}"):
        points = [(swept.scale(placement, factor)[1], fmean(compare(factor)[1])) for factor in drawn]
    title = f"Against what people run today on {format_workers(job.workers)}"
    lines = {label: points, "baseline": [(points[0][0], 1.0), (points[-1][0], 1.0)]}
    plot = LinePlot(title, swept.axis, ChartAxis(title="predicted speedup"), lines)
    baseline, ratios = compare(1.0)
    return Payoff(baseline=baseline, speedup=fmean(ratios), table=against_today(baseline, measure, ratios), plot=plot)
