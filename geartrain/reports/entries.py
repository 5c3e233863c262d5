"""Groups comparable runs, averages them over seeds, and selects each strategy's best learning rate and batch size."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean, stdev
from typing import Literal

from geartrain.common.metric_names import is_lower_better
from geartrain.common.number_format import format_mean_and_std
from geartrain.common.table_format import format_table_time
from geartrain.core.results.run_result import RunResult

Quantity = Literal["step_time", "final_loss", "metric", "evaluation_loss", "time_to_target", "steps_to_target"]

_QUANTITIES: dict[Quantity, Callable[[RunResult], float | None]] = {
    "step_time": lambda run: run.timing.step_time,
    "final_loss": lambda run: run.final_loss,
    "metric": lambda run: run.quality.metric,
    "evaluation_loss": lambda run: run.quality.evaluation_loss,
    "time_to_target": lambda run: run.timing.time_to_target,
    "steps_to_target": lambda run: run.quality.steps_to_target,
}

_TIMING_MEANS = (
    "measured_samples",
    "step_time",
    "compute",
    "exposed_communication",
    "wait",
    "codec",
    "communication",
    "hidden_communication",
)
_TRAFFIC_MEANS = ("bytes_sent_per_rank", "messages", "max_bytes_sent")

_NUM_LAST_LOSSES = 10
"""Number of final training losses whose mean decides between learning rates if nothing else does."""


@dataclass(frozen=True)
class SeedStatistics:
    """The mean of a quantity over seeds, and its sample standard deviation (None for a single seed)."""

    mean: float
    std: float | None

    def format(self, format_value: Callable[[float], str]) -> str:
        """Return the statistics as text, like "1.20 +/- 0.03 s"."""
        return format_mean_and_std(self.mean, self.std, format_value)


@dataclass(frozen=True)
class Entry:
    """One row of a ranking: a strategy, learning rate, batch size and number of workers, with a run for each seed."""

    runs: tuple[RunResult, ...]

    @property
    def strategy(self) -> str:
        return self.runs[0].setup.strategy

    @property
    def cluster(self) -> str:
        return self.runs[0].setup.cluster

    @property
    def workers(self) -> int:
        return self.runs[0].setup.workers

    @property
    def batch(self) -> int:
        return self.runs[0].setup.batch

    @property
    def lr_scale(self) -> float | None:
        return self.runs[0].setup.lr_scale

    @property
    def description(self) -> str:
        """`RunResult.setup.description` without the seed."""
        return self.runs[0].setup.replace(seed_varies=False).description

    @property
    def succeeded(self) -> bool:
        return not any(run.error for run in self.runs)

    @property
    def meets_target_at_once(self) -> bool:
        """Whether a seed's first evaluation met the target, which makes the mean time to it only an upper bound."""
        return any(run.quality.meets_target_at_once for run in self.runs)

    @property
    def least_time_to_target(self) -> float:
        """The mean time to target or, if a seed ended before that, the time that the mean is known to exceed."""
        return fmean(run.least_time_to_target for run in self.runs)

    @property
    def may_reach_target_later(self) -> bool:
        """Whether some seeds have missed the target, and all of these might have reached it had they continued."""
        missed = [run for run in self.runs if run.timing.time_to_target is None]
        return bool(missed) and all(run.may_reach_target_later for run in missed)

    @property
    def ignores_seed(self) -> bool:
        """Whether several seeds gave the same training, as when the task sets a seed of its own."""
        first, *others = self.runs
        return bool(others and first.quality.losses) and all(
            run.quality.losses == first.quality.losses for run in others
        )

    def statistics(self, quantity: Quantity) -> SeedStatistics | None:
        """Return the mean and the deviation of `quantity` over the seeds.

        Returns None if any seed failed or has no value, because a mean over the others would flatter the strategy.
        """
        values = []
        for run in self.runs:
            value = _QUANTITIES[quantity](run)
            if run.error or value is None or not math.isfinite(value):
                return None
            values.append(value)
        std = stdev(values) if len(values) > 1 else None
        return SeedStatistics(fmean(values), std)

    def mean_run(self) -> RunResult:
        """Return the first run, with the step times and the traffic averaged over the seeds."""
        first = self.runs[0].with_setup(seed_varies=False)
        if any(run.timing.step_time is None for run in self.runs):
            return first.with_timing(step_time=None, timed_steps=0)
        timing = {}
        for name in _TIMING_MEANS:
            timing[name] = fmean(getattr(run.timing, name) for run in self.runs)
        traffic = {}
        for name in _TRAFFIC_MEANS:
            traffic[name] = fmean(getattr(run.traffic, name) for run in self.runs)
        timed_steps = min(run.timing.timed_steps for run in self.runs)
        return first.with_timing(timed_steps=timed_steps, **timing).with_traffic(**traffic)

    def record(self) -> dict[str, float | None]:
        """Return the mean and the standard deviation of each quantity, with keys like `step_time_mean`."""
        values = {}
        for quantity in _QUANTITIES:
            statistics = self.statistics(quantity)
            values[f"{quantity}_mean"] = statistics.mean if statistics else None
            values[f"{quantity}_std"] = statistics.std if statistics else None
        return values


@dataclass(frozen=True)
class RunGroup:
    """Runs that are comparable because they share the task or workload, the cluster, the engine and the target.

    Attributes:
        title: What tells the group from the others; empty if there are none.
    """

    title: str
    runs: Sequence[RunResult]


def format_time_to_target(runs: Sequence[RunResult]) -> str | None:
    """Return the time to target of one or more seeds for a table, or None if one has none. A bound starts with "<"."""
    times = [run.timing.time_to_target for run in runs if run.timing.time_to_target is not None]
    if len(times) < len(runs):
        return None
    std = stdev(times) if len(times) > 1 else None
    text = format_mean_and_std(fmean(times), std, format_table_time)
    if any(run.quality.meets_target_at_once for run in runs):
        return f"<{text}"
    return text


def describe_time_to_target(runs: Sequence[RunResult]) -> str:
    """Return `format_time_to_target`, or else how many seeds reached the target, or how long they trained in vain."""
    entry = Entry(tuple(runs))
    time = format_time_to_target(runs)
    if time and (entry.succeeded or len(runs) == 1):
        return time
    num_reached = sum(run.timing.time_to_target is not None for run in runs)
    if num_reached:
        return f"only {num_reached} of {len(runs)} seeds"
    if not entry.succeeded:
        return "not reached"
    return f"more than {format_table_time(entry.least_time_to_target)}"


def time_per_sample(run: RunResult) -> float:
    """Return the seconds per sample. They order runs as the step time does, and also those with different batches."""
    return (run.timing.step_time or 0.0) / max(run.samples_per_timed_step, 1)


def time_ratio(seconds: float, other_seconds: float) -> float:
    """Return the ratio of two times, of which either may be 0."""
    return max(seconds, 1e-30) / max(other_seconds, 1e-30)


def group_runs(runs: Sequence[RunResult]) -> list[RunGroup]:
    """Group the comparable runs, in order of first appearance."""
    groups: dict[tuple[str, ...], list[RunResult]] = {}
    for run in runs:
        groups.setdefault((run.setup.subject, run.setup.cluster, run.setup.engine, _describe_target(run)), []).append(
            run
        )
    varies = [len(set(values)) > 1 for values in zip(*groups, strict=True)]
    titled = []
    for key, members in groups.items():
        parts = [part for part, differs in zip(key, varies, strict=True) if differs and part]
        titled.append(RunGroup(", ".join(parts), members))
    return titled


def _describe_target(run: RunResult) -> str:
    parts = []
    if run.setup.target_loss is not None:
        parts.append(f"target loss {run.setup.target_loss}")
    if run.setup.target_metric is not None:
        parts.append(f"target metric {run.setup.target_metric}")
    return ", ".join(parts)


def tuning_searches(runs: Sequence[RunResult]) -> list[list[Entry]]:
    """Return, for each strategy, cluster and number of workers, one entry per learning rate and tuned batch size."""
    searches: dict[tuple[object, ...], dict[tuple[int, float | None], list[RunResult]]] = {}
    seen = Counter[tuple[object, ...]]()
    for run in runs:
        fixed_batch = None if run.setup.batch_varies else run.setup.batch
        setup = (
            run.setup.subject,
            run.setup.cluster,
            run.setup.engine,
            run.setup.strategy,
            run.setup.workers,
            fixed_batch,
        )
        setting = (run.setup.batch, run.setup.lr_scale)
        # Merged folders may repeat a run. The repetition is not another seed, so it gets an entry of its own.
        repetition = seen[setup, setting, run.setup.seed]
        seen[setup, setting, run.setup.seed] += 1
        runs_by_setting = searches.setdefault((setup, repetition), {})
        runs_by_setting.setdefault(setting, []).append(run)
    entries = []
    for runs_by_setting in searches.values():
        entries.append([Entry(tuple(seeds)) for seeds in runs_by_setting.values()])
    return entries


def best_entry(search: Sequence[Entry]) -> Entry:
    """Return the entry with the best learning rate and batch size.

    Fitting in memory decides, then the mean time to target, the main metric, and the last training losses.
    """
    return min(search, key=_badness)


def lr_scale_at_edge(search: Sequence[Entry]) -> float | None:
    """Return the best scale of a learning-rate search if it is the lowest or the highest, and otherwise None.

    If every run diverged, it is the lowest. Only the entries with the best batch size count.
    """
    best = best_entry(search)
    scales = sorted(entry.lr_scale for entry in search if entry.lr_scale is not None and entry.batch == best.batch)
    if len(scales) < 2:
        return None
    best_scale = best.lr_scale
    if not best.succeeded:
        if not all(run.diverged for run in best.runs if run.error):
            return None
        best_scale = scales[0]
    return best_scale if best_scale in (scales[0], scales[-1]) else None


def best_entries(runs: Sequence[RunResult]) -> list[Entry]:
    """Return the entry with the best learning rate and batch size for each strategy, cluster and number of workers."""
    return [best_entry(search) for search in tuning_searches(runs)]


def _badness(entry: Entry) -> tuple[float, ...]:
    time = entry.statistics("time_to_target")
    metric = entry.statistics("metric")
    first = entry.runs[0]
    if metric is None:
        metric_cost = math.inf
    elif is_lower_better(first.quality.metric_name or "", first.setup.lower_is_better):
        metric_cost = metric.mean
    else:
        metric_cost = -metric.mean
    last_losses = []
    for run in entry.runs:
        last_losses += list(run.quality.losses.values())[-_NUM_LAST_LOSSES:]
    return (
        not entry.succeeded,
        -len(entry.runs),  # an interrupted search leaves an entry with fewer seeds
        first.memory.shortage is not None,
        time.mean if time else math.inf,
        metric_cost,
        sum(last_losses) / len(last_losses) if last_losses else math.inf,
    )
