"""Aggregate the runs of a strategy over seeds, and select its best learning rate."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from statistics import fmean, stdev
from typing import Any

from geartrain.report.summary import format_mean_and_std
from geartrain.run.compare.grid import ComparisonCell
from geartrain.run.compare.single_run import ComparisonRunResult
from geartrain.training.early_stopping import LOSS_SMOOTHING_STEPS

_METRIC_GETTERS: Mapping[str, Callable[[ComparisonRunResult], float | None]] = {
    "step_time": lambda run: run.mean.step_time if run.mean else None,
    "final_loss": lambda run: run.final_loss,
    "metric": lambda run: run.metric,
    "time_to_target": lambda run: run.time_to_target,
}


@dataclass(frozen=True)
class SeedStatistics:
    """The mean of a quantity over seeds, and its sample standard deviation (None for a single seed)."""

    mean: float
    std: float | None

    def format(self, format_value: Callable[[float], str]) -> str:
        """Return the statistics as text, like "1.20 +/- 0.03 s"."""
        return format_mean_and_std(self.mean, self.std, format_value)


@dataclass(frozen=True)
class SeedGroup:
    """The runs of a comparison that differ only in their seed."""

    runs: Sequence[ComparisonRunResult]

    @property
    def cell(self) -> ComparisonCell:
        """The strategy, cluster, worker count and learning-rate scale of the runs."""
        return replace(self.runs[0].cell, seed=None)

    @property
    def succeeded(self) -> bool:
        return not any(run.error for run in self.runs)

    def statistics(self, quantity: str) -> SeedStatistics | None:
        """Return the mean and deviation over seeds of "step_time", "final_loss", "metric" or "time_to_target".

        Returns None if any seed failed or has no value, because a mean over the others would flatter the strategy.
        """
        values = [value for value in map(_METRIC_GETTERS[quantity], self.runs) if value is not None]
        if len(values) < len(self.runs) or not self.succeeded or not all(map(math.isfinite, values)):
            return None
        return SeedStatistics(fmean(values), stdev(values) if len(values) > 1 else None)

    def as_json(self) -> dict[str, Any]:
        """Return each result's mean and standard deviation over seeds, keyed like `step_time_mean`."""
        values = {}
        for quantity in _METRIC_GETTERS:
            statistics = self.statistics(quantity)
            for name in ("mean", "std"):
                values[f"{quantity}_{name}"] = asdict(statistics)[name] if statistics else None
        return values


def group_runs_over_seeds(results: Sequence[ComparisonRunResult]) -> list[SeedGroup]:
    """Group the runs that differ only in their seed, in order of first appearance."""
    groups: dict[str, list[ComparisonRunResult]] = {}
    for result in results:
        groups.setdefault(replace(result.cell, seed=None).folder_name, []).append(result)
    return [SeedGroup(runs) for runs in groups.values()]


def select_best_lr_groups(results: Sequence[ComparisonRunResult], lower_is_better: Collection[str]) -> list[SeedGroup]:
    """Return the group of runs with the best learning rate for each strategy, cluster and worker count.

    Trials are ranked by their mean time to target, then by the main metric, then by the last training losses.
    """
    groups: dict[str, list[SeedGroup]] = {}
    for seed_group in group_runs_over_seeds(results):
        groups.setdefault(replace(seed_group.cell, lr_scale=None).folder_name, []).append(seed_group)
    return [
        min(seed_groups, key=lambda seed_group: _seed_group_sort_key(seed_group, lower_is_better))
        for seed_groups in groups.values()
    ]


def _seed_group_sort_key(seed_group: SeedGroup, lower_is_better: Collection[str]) -> tuple[float, ...]:
    time = seed_group.statistics("time_to_target")
    metric = seed_group.statistics("metric")
    sign = 1 if next(iter(seed_group.runs[0].metrics), "") in lower_is_better else -1
    losses = [point.loss for run in seed_group.runs for point in run.loss_curve[-LOSS_SMOOTHING_STEPS:]]
    return (
        not seed_group.succeeded,
        -len(seed_group.runs),  # an interrupted search leaves a group with fewer seeds
        time.mean if time else math.inf,
        sign * metric.mean if metric else math.inf,
        fmean(losses) if losses else math.inf,
    )
