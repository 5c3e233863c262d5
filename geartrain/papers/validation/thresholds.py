"""Decide which measurements are trustworthy and whether the simulator meets the accuracy thresholds.

    bandwidth term    seconds per step that the busiest link needs at full bandwidth
    trustworthy       bandwidth term >= factor * (collective of 4-byte messages), and host busy < its limit
    error             simulated / measured - 1, of the step time; of a phase, the difference / the measured step time
    tau               Kendall's tau-b of the measured and the simulated step times of the strategies of a group
    same order        no two strategies of a group whose measured times differ by more than a tie are simulated the
                      other way round

Thresholds apply to a grid's trustworthy cases. A failed case has no error value and is not trustworthy.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from geartrain.papers.validation.case_config import AccuracyThresholds, MeasurementReliabilityLimits
from geartrain.papers.validation.case_runner import ValidationCaseResult


@dataclass(frozen=True)
class ThresholdCheck:
    """The result of checking one accuracy threshold.

    Attributes:
        grid: Name of the grid.
        what: Description of the threshold, including its limit.
        found: Observed value; None if there was no data.
        worst: The cases responsible for the value, if identifiable.
    """

    grid: str
    what: str
    found: float | None
    met: bool
    worst: str = ""

    def __str__(self) -> str:
        value = "nothing to judge" if self.found is None else f"{self.found:.3g}"
        culprit = f" ({self.worst})" if self.worst else ""
        return f"{self.grid}: {self.what}: {value}{culprit}{'' if self.met else '   MISSED'}"


def unreliable_measurement_reason(outcome: ValidationCaseResult, trust: MeasurementReliabilityLimits) -> str | None:
    """Return why a measured run is unfit for judging the simulator, such as an overloaded host, or None.

    Runs on the real engine are unfit only if they failed.
    """
    if outcome.failed or outcome.relative_step_time_error is None:
        return "failed"
    if outcome.case.engine == "real":
        return None
    reasons = []
    if outcome.bandwidth_term is None or outcome.small_collective is None:
        reasons.append("unknown network")
    elif outcome.bandwidth_term < trust.factor * outcome.small_collective:
        ratio = outcome.bandwidth_term / outcome.small_collective
        reasons.append(f"the transfer takes only {ratio:.1f} times as long as a 4-byte collective")
    if outcome.host_busy is None or outcome.host_busy >= trust.host_busy:
        busy = "unknown" if outcome.host_busy is None else f"{outcome.host_busy:.0%}"
        reasons.append(f"host busy {busy}")
    return "host-bound: " + ", ".join(reasons) if reasons else None


def kendall_tau(xs: Sequence[float], ys: Sequence[float]) -> float | None:
    """Kendall's tau-b, in [-1, 1]; None where one side has fewer than two different values.

    (concordant - discordant) / sqrt((pairs untied in x) * (pairs untied in y))
    """
    pairs = list(itertools.combinations(zip(xs, ys, strict=True), 2))
    signs = [(_sign(a[0] - b[0]), _sign(a[1] - b[1])) for a, b in pairs]
    untied_x = sum(x != 0 for x, _ in signs)
    untied_y = sum(y != 0 for _, y in signs)
    if not (untied_x and untied_y):
        return None
    return sum(x * y for x, y in signs) / math.sqrt(untied_x * untied_y)


def misordered_pairs(measured: Sequence[float], simulated: Sequence[float], tie: float) -> list[tuple[int, int]]:
    """Return the index pairs (i, j) that the simulator ranks the wrong way round.

    In each, i was measured faster than j by more than the tolerance `tie`, but j was simulated faster.
    """
    return [
        (i, j)
        for i, j in itertools.permutations(range(len(measured)), 2)
        if measured[j] > measured[i] * (1 + tie) and simulated[j] < simulated[i]
    ]


def check_thresholds(
    outcomes: Sequence[ValidationCaseResult], trust: MeasurementReliabilityLimits, thresholds: AccuracyThresholds
) -> list[ThresholdCheck]:
    """Check the simulator's errors against the accuracy thresholds, for each set of test runs that has them."""
    checks: list[ThresholdCheck] = []
    for grid in dict.fromkeys(outcome.case.grid for outcome in outcomes if outcome.case.judged):
        grid_outcomes = [outcome for outcome in outcomes if outcome.case.grid == grid]
        checks += _check_accuracy_of_case_grid(
            grid,
            grid_outcomes,
            [outcome for outcome in grid_outcomes if unreliable_measurement_reason(outcome, trust) is None],
            thresholds,
        )
    return checks


def _check_accuracy_of_case_grid(
    grid: str,
    all_cells: Sequence[ValidationCaseResult],
    trusted: Sequence[ValidationCaseResult],
    thresholds: AccuracyThresholds,
) -> list[ThresholdCheck]:
    fraction = len(trusted) / len(all_cells)
    errors = [
        (abs(outcome.relative_step_time_error), str(outcome.case))
        for outcome in trusted
        if outcome.relative_step_time_error is not None
    ]
    median = statistics.median(error for error, _ in errors) if errors else None
    worst, culprit = max(errors, default=(None, ""))
    pairs = [
        line
        for cases in group_by_config_without_strategy(trusted).values()
        for line in _describe_misranked_strategies(cases, thresholds.tie)
    ]
    failed = [str(outcome.case) for outcome in all_cells if outcome.failed]
    return [
        ThresholdCheck(
            grid,
            f"share of trustworthy cases, at least {thresholds.trustworthy:g}",
            fraction,
            fraction >= thresholds.trustworthy,
        ),
        ThresholdCheck(
            grid,
            f"median step-time error, at most {thresholds.median:g}",
            median,
            _is_within_limit(median, thresholds.median),
        ),
        ThresholdCheck(
            grid,
            f"worst step-time error, at most {thresholds.worst:g}",
            worst,
            _is_within_limit(worst, thresholds.worst),
            culprit,
        ),
        ThresholdCheck(
            grid,
            "no strategies ranked in the wrong order",
            len(pairs) if errors else None,
            bool(errors) and not pairs,
            "; ".join(pairs),
        ),
        ThresholdCheck(grid, "cases that failed, none", len(failed), not failed, "; ".join(failed)),
    ]


def group_by_config_without_strategy(
    outcomes: Iterable[ValidationCaseResult],
) -> dict[tuple[str, str, str, int], list[ValidationCaseResult]]:
    """Group the simulator's validation results whose configurations differ only in strategy."""
    groups: dict[tuple[str, str, str, int], list[ValidationCaseResult]] = {}
    for outcome in outcomes:
        groups.setdefault(outcome.case.key_without_strategy, []).append(outcome)
    return groups


def rank_correlation(cases: Sequence[ValidationCaseResult]) -> float | None:
    """Return Kendall's tau between measured and simulated step times, ignoring failed cases."""
    return kendall_tau(*_step_times(cases)[1:])


def _describe_misranked_strategies(cases: Sequence[ValidationCaseResult], tie: float) -> list[str]:
    completed, measured, simulated = _step_times(cases)
    return [
        f"{completed[i].case} and {completed[j].case.strategy}" for i, j in misordered_pairs(measured, simulated, tie)
    ]


def _step_times(cases: Sequence[ValidationCaseResult]) -> tuple[list[ValidationCaseResult], list[float], list[float]]:
    """Return the validation cases that ran, with their measured and simulated step times."""
    completed = [
        (outcome, outcome.measured.step_time, outcome.simulated.step_time)
        for outcome in cases
        if outcome.measured and outcome.simulated
    ]
    return (
        [outcome for outcome, _, _ in completed],
        [measured for _, measured, _ in completed],
        [simulated for _, _, simulated in completed],
    )


def _is_within_limit(value: float | None, limit: float) -> bool:
    return value is not None and value <= limit


def _sign(value: float) -> int:
    return (value > 0) - (value < 0)
