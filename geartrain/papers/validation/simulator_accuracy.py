"""Simulate and measure each validation configuration, and report how accurate the simulator is."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from geartrain.common.units import format_time
from geartrain.papers.validation.case_config import ValidationCase, ValidationConfig
from geartrain.papers.validation.case_runner import (
    CaseRunner,
    ValidationCaseResult,
    engine_unavailable_reason,
    estimate_duration,
)
from geartrain.papers.validation.report_section import TableValue, ValidationSection
from geartrain.papers.validation.thresholds import (
    check_thresholds,
    group_by_config_without_strategy,
    rank_correlation,
    unreliable_measurement_reason,
)

TABLE_COLUMNS = (
    "grid",
    "task",
    "cluster",
    "workers",
    "strategy",
    "simulated [s]",
    "measured [s]",
    "step error [%]",
    "compute [%]",
    "exposed comm. [%]",
    "wait [%]",
    "bytes / 4 B",
    "host busy [%]",
    "trustworthy",
)

TABLE_LEGEND = """\
Step times: mean after the first third of steps, of each step's slowest worker. Step error: simulated / measured - 1.
Compute, exposed comm., wait: means over all workers, simulated - measured, as a share of the measured step.
Bytes / 4 B: seconds in which the busiest link carries a step's bytes / an all-reduce of 4 bytes per message."""


class ValidationProgress(Protocol):
    """Progress callback that receives a message when each simulator validation case starts and finishes."""

    def start(self, what: str) -> None: ...

    def done(self, what: str) -> None: ...


@dataclass
class CompletedValidationCases:
    """The results of the validation cases that finished, and whether the user interrupted the rest."""

    outcomes: list[ValidationCaseResult]
    interrupted: bool = False


def run_cases(
    cases: Sequence[ValidationCase], out: Path | None, resume: bool, progress: ValidationProgress
) -> CompletedValidationCases:
    """Simulate and measure each validation case in turn. On Ctrl-C, return the outcomes so far."""
    runner = CaseRunner(out, resume)
    runs = CompletedValidationCases([])
    remaining = _RemainingTime(cases, lambda case: runner.load_saved(case) is not None)
    try:
        for case in cases:
            progress.start(f"{case} ({remaining})")
            saved = runner.load_saved(case)
            outcome = saved or runner.run(case)
            if outcome.interrupted:
                runs.interrupted = True
                break
            runs.outcomes.append(outcome)
            remaining.mark_done(case)
            progress.done(f"{describe_outcome(outcome)}{' (read)' if saved else ''}; {remaining}")
    except KeyboardInterrupt:
        runs.interrupted = True
    finally:
        runner.close()
    return runs


class _RemainingTime:
    """Estimates a validation's remaining time from predicted run durations, corrected by the time taken so far."""

    def __init__(self, cases: Sequence[ValidationCase], is_saved: Callable[[ValidationCase], bool]) -> None:
        self._estimates = {case.name: 0.0 if is_saved(case) else estimate_duration(case) for case in cases}
        self._done = 0.0
        self._start_time = time.monotonic()

    def mark_done(self, case: ValidationCase) -> None:
        self._done += self._estimates.pop(case.name)

    def __str__(self) -> str:
        correction = (time.monotonic() - self._start_time) / self._done if self._done else 1.0
        seconds = correction * sum(self._estimates.values())
        return f"about {format_time(seconds) if seconds < 90 else f'{seconds / 60:.0f} min'} left"


def describe_outcome(outcome: ValidationCaseResult) -> str:
    """Summarize the simulated and measured results of one validation case in one line."""
    if (
        outcome.failed
        or outcome.simulated is None
        or outcome.measured is None
        or outcome.relative_step_time_error is None
    ):
        return f"{outcome.case}: failed: {(outcome.failed or 'no step was finished').splitlines()[0]}"
    times = f"{format_time(outcome.simulated.step_time)} simulated, {format_time(outcome.measured.step_time)} measured"
    return f"{outcome.case}: {times}, {outcome.relative_step_time_error:+.1%}"


def accuracy_report_section(
    engine: str, file: ValidationConfig, outcomes: Sequence[ValidationCaseResult]
) -> ValidationSection:
    """Build the report section with per-case errors, strategy rankings and threshold checks."""
    checks = check_thresholds(outcomes, file.trust, file.thresholds)
    taus = [(group, rank_correlation(cases)) for group, cases in group_by_config_without_strategy(outcomes).items()]
    failures = [f"{outcome.case}: {outcome.failed}" for outcome in outcomes if outcome.failed]
    missed = [check for check in checks if not check.met]
    return ValidationSection(
        title=f"Simulated against {engine}: error per phase",
        columns=TABLE_COLUMNS,
        rows=[_outcome_table_row(outcome, unreliable_measurement_reason(outcome, file.trust)) for outcome in outcomes],
        notes=[
            TABLE_LEGEND,
            *failures,
            *(str(check) for check in checks),
            *(
                f"order of strategies, {' '.join(map(str, group))} workers: Kendall's tau {tau:.2f}"
                for group, tau in taus
                if tau is not None
            ),
        ],
        summary=[*failures, *map(str, checks)],
        missed=len(missed),
        details={
            "cases": [
                _outcome_json_with_reliability(outcome, unreliable_measurement_reason(outcome, file.trust))
                for outcome in outcomes
            ],
            "thresholds": [vars(check) for check in checks],
            "order": [{"group": list(group), "tau": tau} for group, tau in taus],
        },
    )


def _outcome_json_with_reliability(outcome: ValidationCaseResult, why_not: str | None) -> dict[str, Any]:
    trustworthy = why_not is None if outcome.case.engine == "emulated" else None
    return {**outcome.as_json(), "trustworthy": trustworthy, "why_not": why_not}


def engine_unavailable_section(engine: str) -> ValidationSection | None:
    """Return a placeholder report section saying why `engine` cannot run on this host, or None if it can."""
    reason = engine_unavailable_reason(engine)
    if reason is None:
        return None
    return ValidationSection(
        title=f"Simulated against {engine}: error per phase",
        columns=TABLE_COLUMNS,
        rows=[],
        notes=[f"not run, because the {engine} engine is unavailable here: {reason}"],
    )


def _outcome_table_row(outcome: ValidationCaseResult, reason: str | None) -> list[TableValue]:
    case = outcome.case
    errors = outcome.relative_errors_by_phase
    ratio = (
        outcome.bandwidth_term / outcome.small_collective
        if outcome.bandwidth_term and outcome.small_collective
        else None
    )
    return [
        case.grid,
        case.task,
        case.cluster.name,
        case.workers,
        str(case.strategy),
        outcome.simulated.step_time if outcome.simulated else None,
        outcome.measured.step_time if outcome.measured else None,
        *(errors.get(phase) for phase in ("step_time", "compute", "exposed_communication", "wait")),
        ratio,
        outcome.host_busy,
        reason or ("yes" if case.engine == "emulated" else "-"),
    ]
