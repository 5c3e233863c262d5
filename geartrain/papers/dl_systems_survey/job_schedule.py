"""Chooses the GPU count, the GPUs and the order of several training jobs so that the last one ends earliest.

A trial runs on all GPUs, or on n of them starting at a multiple of n, where n is a power of two. That keeps small
trials within a node. Such ranges are nested or disjoint, so running the widest trials first leaves no gaps. An integer
linear program therefore only has to choose the ranges that minimize the load of the busiest GPU.

Source: Nagrecha and Kumar, Saturn (2023, arXiv 2309.01226).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

TrialTimes = Sequence[Mapping[int, float]]
"""For each trial, its seconds on each of the `trial_gpu_counts` that it can use."""

_SOLVER_SECONDS = 10.0


class ScheduledTrial(NamedTuple):
    """The GPUs assigned to one training job of a hyperparameter search, and its start and end in seconds."""

    gpus: range
    start: float
    end: float


def trial_gpu_counts(num_gpus: int) -> list[int]:
    """Return the GPU counts that one training job may use: the powers of two, and the total number of GPUs."""
    return sorted({num_gpus, *(2**power for power in range(num_gpus.bit_length()))})


def schedule_makespan(schedule: Sequence[ScheduledTrial]) -> float:
    """Return the seconds until the last trial ends."""
    return max(trial.end for trial in schedule)


def longest_first_schedule(times: TrialTimes, num_gpus: int) -> list[ScheduledTrial]:
    """Return the best schedule that runs the longest trial first and gives all the same number of GPUs.

    A trial that cannot use that number gets the nearest one that it can.
    """
    schedules = []
    for target in trial_gpu_counts(num_gpus):
        counts = [_nearest_count(seconds, target) for seconds in times]
        durations = [seconds[count] for seconds, count in zip(times, counts, strict=True)]
        longest_first = sorted(range(len(times)), key=durations.__getitem__, reverse=True)
        choices = {trial: _aligned_gpu_ranges(counts[trial], num_gpus) for trial in longest_first}
        schedules.append(_assign_earliest_free_gpus(times, choices))
    return min(schedules, key=schedule_makespan)


def _nearest_count(counts: Iterable[int], target: int) -> int:
    """Return the GPU count that is closest to `target`, and the smaller of two that are equally close."""
    return min(counts, key=lambda count: (abs(count - target), count))


def schedule_trials(times: TrialTimes, num_gpus: int) -> tuple[list[ScheduledTrial], bool]:
    """Return the shortest schedule that the solver finds in 10 s, and whether it has proved it optimal."""
    from scipy.optimize import Bounds, LinearConstraint, milp  # slow to import

    queue = longest_first_schedule(times, num_gpus)
    choices = []
    for trial, seconds in enumerate(times):
        for count in seconds:
            choices += [(trial, gpus) for gpus in _aligned_gpu_ranges(count, num_gpus)]
    choices.sort(key=lambda choice: -len(choice[1]))  # the widest trials run first, which leaves no gaps
    # There is a binary variable for each choice. The last variable is the makespan, relative to that of the queue.
    is_makespan = np.arange(len(choices) + 1) == len(choices)
    chosen_once = np.zeros((len(times), len(choices) + 1))
    excess_load = np.tile(-1.0 * is_makespan, (num_gpus, 1))
    for column, (trial, gpus) in enumerate(choices):
        chosen_once[trial, column] = 1
        excess_load[gpus, column] = times[trial][len(gpus)] / schedule_makespan(queue)
    solution = milp(
        is_makespan,
        integrality=~is_makespan,
        bounds=Bounds(0, 1 + is_makespan),
        constraints=[LinearConstraint(chosen_once, 1, 1), LinearConstraint(excess_load, ub=0)],
        options={"time_limit": _SOLVER_SECONDS},
    )
    if solution.x is None:
        return queue, False
    chosen = {trial: [gpus] for (trial, gpus), value in zip(choices, solution.x[:-1], strict=True) if value > 0.5}
    return min(queue, _assign_earliest_free_gpus(times, chosen), key=schedule_makespan), bool(solution.success)


def _aligned_gpu_ranges(count: int, num_gpus: int) -> list[range]:
    return [range(first, first + count) for first in range(0, num_gpus - count + 1, count)]


def _assign_earliest_free_gpus(times: TrialTimes, choices: Mapping[int, Sequence[range]]) -> list[ScheduledTrial]:
    """Schedule training jobs in the order of `choices`, each on whichever of its allowed GPU ranges is free first."""
    free_at = dict[int, float]()
    schedule = {}
    for trial, ranges in choices.items():
        starts = [max(free_at.get(gpu, 0.0) for gpu in gpus) for gpus in ranges]
        start = min(starts)
        gpus = ranges[starts.index(start)]
        schedule[trial] = ScheduledTrial(gpus, start, start + times[trial][len(gpus)])
        free_at.update(dict.fromkeys(gpus, schedule[trial].end))
    return [schedule[trial] for trial in range(len(times))]
