"""The outcomes of conformance checks."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Literal

from rich.table import Table

from geartrain.common.result import DisplayItem, Paragraph, Result, as_csv, render_result_page

CheckStatus = Literal["passed", "differs", "failed", "rejected", "skipped"]

_FAILURE_STATUSES: tuple[CheckStatus, ...] = ("differs", "failed", "rejected")


@dataclass(frozen=True)
class CheckOutcome:
    """The outcome of one check of one strategy.

    Attributes:
        status: "differs" if the runs finished with different results, "failed" if one raised an error, "rejected" if
            the strategy does not support the task, and "skipped" if the check does not apply or cannot decide.
        message: What was compared, or what went wrong.
        step: The first step with different weights, counted from 0.
        parameter: The first parameter that differs after that step.
        strategy: The strategy with its options.
        check: "single_process", "equivalence", "communication", "averaging", "bytes", "resume" or "periods"; for a
            user's parts, "codec", "aggregator" or "outer_optimizer".
    """

    status: CheckStatus
    message: str = ""
    step: int | None = None
    parameter: str | None = None
    strategy: str = ""
    check: str = ""


@dataclass(frozen=True, repr=False)
class StrategyCheckReport(Result):
    """The result of `geartrain.check_strategies`.

    Attributes:
        subject: The task and the size of the runs.
        outcomes: One entry for each strategy and check.
        notes: Warnings about the task, and changes made to it for the comparison.
        unverified: The strategies that failed no check, although none tested their update rule on several workers.
    """

    subject: str
    outcomes: tuple[CheckOutcome, ...]
    notes: tuple[str, ...] = ()
    unverified: tuple[str, ...] = ()

    @property
    def status(self) -> CheckStatus | Literal["unverified"]:
        """The overall status: "differs", "failed" or "rejected" if a check has it, else "unverified" or "passed"."""
        statuses = {outcome.status for outcome in self.outcomes}
        for status in _FAILURE_STATUSES:
            if status in statuses:
                return status
        return "unverified" if self.unverified else "passed"

    def __bool__(self) -> bool:
        return self.status == "passed"

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        counts = Counter(outcome.status for outcome in self.outcomes)
        problems = sum(counts[status] for status in _FAILURE_STATUSES)
        if problems:
            headline = f"{problems} problem(s) found"
        elif self.unverified:
            headline = f"Not verified, although {counts['passed']} check(s) passed"
        else:
            headline = f"{counts['passed']} check(s) passed"
        if counts["skipped"]:
            headline += f", {counts['skipped']} skipped"
        yield Paragraph(f"{headline}: {self.subject}", "bold")
        yield from self._outcome_paragraphs(_FAILURE_STATUSES, "red")
        for strategy in self.unverified:
            yield Paragraph(
                f"{strategy}: its update rule is NOT verified, because no check could compare several workers with a "
                "known result. A strategy declares such special cases in `Claims.equivalences()`.",
                "yellow",
            )
        yield Paragraph("")
        yield self._status_table()
        yield Paragraph("")
        for note in self.notes:
            yield Paragraph(note, "yellow")
        yield from self._outcome_paragraphs(("skipped",), "dim")

    def _status_table(self) -> Table:
        """Return a row for each strategy and a column for each check."""
        statuses: dict[str, dict[str, Counter[str]]] = {}
        for outcome in self.outcomes:
            by_check = statuses.setdefault(outcome.strategy, defaultdict(Counter))
            by_check[outcome.check][outcome.status] += 1
        checks = list(dict.fromkeys(outcome.check for outcome in self.outcomes))
        table = Table("strategy", *checks)
        for strategy, by_check in statuses.items():
            cells = [_format_statuses(by_check[check]) for check in checks]
            table.add_row(strategy, *cells)
        return table

    def _outcome_paragraphs(self, statuses: tuple[CheckStatus, ...], style: str) -> Iterator[Paragraph]:
        strategies: dict[tuple[str, str], list[str]] = {}
        for outcome in self.outcomes:
            if outcome.status in statuses:
                strategies.setdefault((outcome.check, outcome.message), []).append(outcome.strategy)
        for (check, message), names in strategies.items():
            yield Paragraph(f"{'; '.join(dict.fromkeys(names))}, {check}: {message}", style)

    def records(self) -> list[dict[str, Any]]:
        return [asdict(outcome) for outcome in self.outcomes]

    def as_json(self) -> dict[str, Any]:
        """Return the check outcomes as the object that `geartrain check --json` prints."""
        return {
            "status": self.status,
            "subject": self.subject,
            "checks": self.records(),
            "unverified": list(self.unverified),
            "notes": list(self.notes),
        }

    def files(self) -> Mapping[str, bytes]:
        return {"check.json": json.dumps(self.as_json(), indent=2).encode(), "check.csv": as_csv(self.records())}

    def to_html(self) -> str:
        return render_result_page(f"Checks of {self.subject}", self.display_items())


def _format_statuses(counts: Counter[str]) -> str:
    if not counts:
        return "-"
    if counts.total() == 1:
        (status,) = counts
        return status
    return "\n".join(f"{count} {status}" for status, count in counts.items())
