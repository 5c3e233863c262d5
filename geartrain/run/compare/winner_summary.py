"""Summarize which strategy of a comparison is fastest and why."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields, replace
from statistics import fmean

from geartrain.common.units import format_size, format_time
from geartrain.perf.trace.step_times import MeanStepStatistics
from geartrain.perf.trace.table_format import format_table_time
from geartrain.report.number_format import format_number
from geartrain.report.summary import is_too_close_to_call
from geartrain.run.compare.seed_aggregation import SeedGroup, SeedStatistics, group_runs_over_seeds
from geartrain.run.compare.single_run import ComparisonRunResult

_MAX_RATIO_FOR_TIE = 1.05
"""Two strategies are reported as tied if the larger of their results is below this multiple of the smaller."""

_NO_WINNER_MESSAGE = (
    "No winner is declared, because these strategies learn differently: train a task to a --target-loss or "
    "--target-metric that they reach."
)
_TARGET_MISSED_MESSAGE = "No strategy reaches the target in every run; raise --steps, or ease the target."


def describe_winner(results: Sequence[ComparisonRunResult], has_target: bool = False) -> str:
    """Name the best strategy at each cluster's largest world size, or explain why there is none.

    If all strategies produce the same weights, they are ranked by step time. If any changes convergence, only the time
    to reach a target loss or metric counts. Runs that differ only in their seed are averaged.
    The first line is the answer, and the others give reasons. `has_target` says whether a target was requested.
    """
    seed_groups = [seed_group for seed_group in group_runs_over_seeds(results) if seed_group.statistics("step_time")]
    if not seed_groups:
        return "No run finished, so there is nothing to compare."
    clusters = dict.fromkeys(seed_group.cell.cluster.name for seed_group in seed_groups)
    lines = []
    for cluster in clusters:
        world_sizes = {seed_group.cell.ranks for seed_group in seed_groups if seed_group.cell.cluster.name == cluster}
        rivals = [
            seed_group
            for seed_group in seed_groups
            if (seed_group.cell.cluster.name, seed_group.cell.ranks) == (cluster, max(world_sizes))
        ]
        setup = [cluster] * (len(clusters) > 1) + [f"{max(world_sizes)} workers"] * (len(world_sizes) > 1)
        answer, *reasons = _describe_best_strategy(rivals)
        lines += [f"{answer} ({', '.join(setup)})." if setup else f"{answer}.", *reasons]
    if has_target and not _rank_by_time_to_target(seed_groups):
        return "\n".join([_TARGET_MISSED_MESSAGE, *lines])
    return "\n".join(filter(None, [*lines, _describe_first_to_target(seed_groups)]))


def _describe_best_strategy(seed_groups: Sequence[SeedGroup]) -> list[str]:
    """Return a headline that names the best strategy, followed by sentences that give the reasons."""
    if _strategies_converge_differently(seed_groups) and _rank_by_time_to_target(seed_groups):
        return _describe_time_to_target(seed_groups)
    ranked = sorted((run for run in map(_average_over_seeds, seed_groups) if run.ran_full_sync_period), key=_step_time)
    if not ranked:
        return ["No strategy was timed over a whole period"]
    return _describe_ranking(ranked, "is fastest" if _strategies_converge_differently(seed_groups) else "wins")


def _strategies_converge_differently(seed_groups: Sequence[SeedGroup]) -> bool:
    strategies = {str(seed_group.cell.strategy): seed_group.cell.strategy.effect for seed_group in seed_groups}
    return len(strategies) > 1 and set(strategies.values()) != {"exact"}


def _average_over_seeds(seed_group: SeedGroup) -> ComparisonRunResult:
    """Merge runs that differ only in their seed: the first result, with step times and traffic averaged."""
    means = [run.mean for run in seed_group.runs if run.mean]
    averages = {
        f.name: fmean(getattr(mean, f.name) for mean in means) for f in fields(MeanStepStatistics) if f.name != "steps"
    }
    return replace(seed_group.runs[0], mean=MeanStepStatistics(steps=min(mean.steps for mean in means), **averages))


def _rank_by_time_to_target(seed_groups: Sequence[SeedGroup]) -> list[tuple[SeedGroup, SeedStatistics]]:
    reached = [(seed_group, time) for seed_group in seed_groups if (time := seed_group.statistics("time_to_target"))]
    return sorted(reached, key=lambda pair: pair[1].mean)


def _describe_time_to_target(seed_groups: Sequence[SeedGroup]) -> list[str]:
    (best, time), *others = _rank_by_time_to_target(seed_groups)
    name = best.cell.strategy
    reached = f"reaches the target in {time.format(format_time)}"
    if not others:
        return [f"{name} wins: it {reached}", "No other strategy reaches it in every run."]
    second, second_time = others[0]
    runner_up = f"{second.cell.strategy} in {second_time.format(format_time)}"
    if is_too_close_to_call(time.mean, second_time.mean, time.std, second_time.std):
        return [f"{name} and {second.cell.strategy} are too close to call", f"{name} {reached}, {runner_up}."]
    return [f"{name} wins: it {reached}", f"Next is {runner_up}."]


def _describe_first_to_target(seed_groups: Sequence[SeedGroup]) -> str:
    reached = _rank_by_time_to_target(seed_groups)
    if not reached:
        return _NO_WINNER_MESSAGE if _strategies_converge_differently(seed_groups) else ""
    if (
        _strategies_converge_differently(seed_groups)
        and len({(seed_group.cell.cluster.name, seed_group.cell.ranks) for seed_group in seed_groups}) == 1
    ):
        return ""  # the ranking has said it
    seed_group, time = reached[0]
    return f"First to reach the target: {seed_group.cell}, in {time.format(format_time)}."


def _describe_ranking(ranked: Sequence[ComparisonRunResult], verb: str) -> list[str]:
    first = ranked[0]
    name = first.cell.strategy
    time = format_time(_step_time(first))
    if len(ranked) == 1:
        return [f"{name} takes {time} per step"]
    if _step_time(ranked[-1]) < _MAX_RATIO_FOR_TIE * _step_time(first):
        return [f"All strategies take about {time} per step"]
    ties = [r for r in ranked[1:] if _step_time(r) < _MAX_RATIO_FOR_TIE * _step_time(first)]
    slower = [ranked[-1]] if ties or len(ranked) == 2 else [ranked[1], ranked[-1]]
    reasons = [_describe_speedup(first, other) for other in slower]
    if ties:
        reasons.append(f"About as fast: {', '.join(str(run.cell.strategy) for run in ties)}.")
    return [f"{name} {verb} with {time} per step", *reasons]


def _describe_speedup(winner: ComparisonRunResult, loser: ComparisonRunResult) -> str:
    ratio = format_number(_step_time(loser) / _step_time(winner), 2)
    return f"It is {ratio} times as fast as {loser.cell.strategy}: {_explain_speedup(winner, loser)}."


def _explain_speedup(winner: ComparisonRunResult, loser: ComparisonRunResult) -> str:
    """Describe the largest contributor to the difference in step time."""
    fast = winner.mean
    slow = loser.mean
    assert fast is not None and slow is not None
    parts = ("compute", "exposed_communication", "wait")
    largest = max(parts, key=lambda part: float(getattr(slow, part) - getattr(fast, part)))
    if largest == "compute":
        return f"it computes {format_time(fast.compute)} per step instead of {format_time(slow.compute)}"
    if largest == "wait":
        return f"it waits {format_table_time(fast.wait)} per step instead of {format_table_time(slow.wait)}"
    exposed = slow.exposed_communication - fast.exposed_communication
    if loser.max_bytes_sent > _MAX_RATIO_FOR_TIE * winner.max_bytes_sent:
        return (
            f"its busiest rank sends {format_size(winner.max_bytes_sent)} "
            f"per step instead of {format_size(loser.max_bytes_sent)}"
        )
    if fast.hidden_communication - slow.hidden_communication > exposed / 2:
        return f"it hides {format_time(fast.hidden_communication)} of communication behind compute"
    if slow.messages > _MAX_RATIO_FOR_TIE * fast.messages:
        return f"a worker sends {fast.messages:.4g} message(s) per step instead of {slow.messages:.4g}"
    return (
        f"it waits {format_time(fast.exposed_communication)} per step for communication instead of "
        f"{format_time(slow.exposed_communication)}"
    )


def _step_time(result: ComparisonRunResult) -> float:
    return result.mean.step_time if result.mean else float("inf")
