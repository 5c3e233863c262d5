"""The outcomes of conformance checks."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Literal

from rich.table import Table

from geartrain.analysis.report.result_base import DisplayItem, Paragraph, Result, as_csv, render_result_page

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
        check: "single_process", "equivalence", "bytes" or "resume".
    """

    status: CheckStatus
    message: str = ""
    step: int | None = None
    parameter: str | None = None
    strategy: str = ""
    check: str = ""


@dataclass(frozen=True, repr=False)
class CheckReport(Result):
    """The result of `geartrain.check`.

    Attributes:
        subject: The task and the size of the runs.
        outcomes: One entry for each strategy and check.
        notes: Warnings about the task, and changes made to it for the comparison.
    """

    subject: str
    outcomes: tuple[CheckOutcome, ...]
    notes: tuple[str, ...] = ()

    @property
    def status(self) -> CheckStatus:
        """The overall status: "differs", "failed" or "rejected" if any check has that status, else "passed"."""
        statuses = {outcome.status for outcome in self.outcomes}
        return next((status for status in _FAILURE_STATUSES if status in statuses), "passed")

    def __bool__(self) -> bool:
        return self.status == "passed"

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        counts = Counter(outcome.status for outcome in self.outcomes)
        summary = ", ".join(f"{count} {status}" for status, count in sorted(counts.items()))
        yield Paragraph(f"{summary}: {self.subject}", "bold")
        yield from self._messages(_FAILURE_STATUSES, "red")
        table = Table("strategy", "check", "result")
        rows = Counter((outcome.strategy, outcome.check, outcome.status) for outcome in self.outcomes)
        for (strategy, check, status), count in rows.items():
            table.add_row(strategy, check, status if count == 1 else f"{status} ({count})")
        yield from (Paragraph(""), table)
        yield from (Paragraph(note, "yellow") for note in self.notes)
        yield from self._messages(("skipped",), "dim")

    def _messages(self, statuses: tuple[CheckStatus, ...], style: str) -> Iterator[Paragraph]:
        for outcome in self.outcomes:
            if outcome.status in statuses:
                yield Paragraph(f"{outcome.strategy}, {outcome.check}: {outcome.message}", style)

    def records(self) -> list[dict[str, Any]]:
        return [asdict(outcome) for outcome in self.outcomes]

    def as_json(self) -> dict[str, Any]:
        """Return the check outcomes as the object that `geartrain check --json` prints."""
        return {"status": self.status, "subject": self.subject, "checks": self.records(), "notes": list(self.notes)}

    def files(self) -> Mapping[str, bytes]:
        return {"check.json": json.dumps(self.as_json(), indent=2).encode(), "check.csv": as_csv(self.records())}

    def to_html(self) -> str:
        return render_result_page(f"Checks of {self.subject}", self.display_items())
