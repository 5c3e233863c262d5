"""How long a run must train before it has lost. `compare` gives it that time, and a verdict checks that it had it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from geartrain.core.results.run_result import RunResult
from geartrain.reports.entries import Entry
from geartrain.reports.verdict import Stop, StopCause

TIE_TOLERANCE = 0.05
"""Relative difference up to which two times, losses or traffic volumes count as equal."""

_MEASURED_TIE_TOLERANCE = 0.15
"""The same for simulated times that rest on one measurement of the operators, which all seeds share. A heuristic."""

LEAD_IN_DEVIATIONS = {2: 3.04, 3: 1.60, 4: 1.22, 5: 1.03}
"""The lead that a winner needs, in combined standard deviations, by the number of seeds. With more seeds it is 1.

Few seeds understate the spread. The values are those of a two-sided t-test at 95 %: t(2 n - 2) / sqrt(n).
"""


def is_tie(best: float, other: float, tolerance: float = TIE_TOLERANCE) -> bool:
    """Return whether `other` is at most `best`, or above it by no more than the relative tolerance."""
    return other - best <= tolerance * abs(best)


def time_tolerance(run: RunResult) -> float:
    """Return the relative difference up to which the run's times count as equal to others."""
    if run.setup.config.get("compute") == "measured":
        return _MEASURED_TIE_TOLERANCE
    return TIE_TOLERANCE


def time_to_lose(leader: Entry, *, beyond_spread: bool) -> float:
    """Return the mean time to target above which an entry has lost to `leader`, which has reached the target.

    With `beyond_spread`, the difference must also exceed what the leader's seeds explain.
    """
    time = leader.statistics("time_to_target")
    assert time is not None, "a leader has reached the target"
    lead = time_tolerance(leader.runs[0]) * time.mean
    if beyond_spread and time.std is not None:
        lead = max(lead, LEAD_IN_DEVIATIONS.get(len(leader.runs), 1.0) * time.std)
    return time.mean + lead


def time_of_slowest(runs: Sequence[RunResult]) -> float:
    """Return the time that the slowest run takes for the comparison's `steps`.

    While no strategy has reached the target, all others get this time too.
    """
    steps = max(run.setup.given_steps for run in runs)
    return max((run.timing.loss_times.get(steps, run.learning_time) for run in runs if not run.error), default=0.0)


def is_short_of(run: RunResult, seconds: float) -> bool:
    """Return whether the run ended without reaching its target, clearly before `seconds`."""
    return run.may_reach_target_later and not is_tie(run.learning_time, seconds, time_tolerance(run))


def cut_short_before(entries: Iterable[Entry], seconds: float) -> list[Entry]:
    """Return the entries that might have reached the target in less than `seconds` had they continued."""
    return [entry for entry in entries if entry.may_reach_target_later and entry.least_time_to_target < seconds]


def earliest_stop(entry: Entry) -> Stop:
    """Return how the shortest of the runs that missed the target ended."""
    missed = [run for run in entry.runs if run.timing.time_to_target is None]
    run = min(missed, key=lambda run: run.learning_time)
    setup = run.setup.replace(seed_varies=False)
    if run.interrupted:
        cause = StopCause.INTERRUPTED
    elif run.error:
        cause = StopCause.ERROR
    elif setup.schedule_steps is not None and setup.max_steps >= setup.schedule_steps:
        cause = StopCause.END_OF_SCHEDULE
    else:
        cause = StopCause.STEP_LIMIT
    return Stop(label=setup.label, cause=cause, seconds=run.learning_time, schedule_steps=setup.schedule_steps)
