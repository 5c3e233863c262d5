"""The result of checking a training script."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from geartrain.common.terminal_text import wrap_text
from geartrain.engines.simulated.state import format_ranks
from geartrain.perf.trace.script_findings import Finding, format_file_and_line
from geartrain.report.result import DisplayItem, Paragraph, Result, as_csv, render_result_page
from geartrain.scripts.check.recorded_run import UncheckedRules

_MAX_LISTED_NAMES = 3


@dataclass(frozen=True, repr=False, kw_only=True)
class ScriptCheckReport(Result):
    """The result of `geartrain.check_script`. It is true if the script ran and nothing was found.

    Attributes:
        steps: Number of optimizer steps that were checked.
        findings: Violated invariants, each with `rule`, `message`, `ranks`, `step`, `tensors`, `location` and `fix`.
        suppressed: Findings that `ignore` or a comment suppressed.
        unchecked: The `rules` that could not be checked, or only in part, with the `reason`.
        error: The error and the script's last output, if it failed.
        notes: The bounds and changes that were applied to the script.
    """

    script: str
    workers: int
    steps: int
    findings: tuple[Finding, ...]
    suppressed: tuple[Finding, ...]
    unchecked: tuple[UncheckedRules, ...]
    error: str | None
    notes: tuple[str, ...]

    @property
    def status(self) -> Literal["passed", "findings", "failed"]:
        """The overall result. "failed" means that the script raised an error or hung."""
        return "failed" if self.error else "findings" if self.findings else "passed"

    def __bool__(self) -> bool:
        return self.status == "passed"

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        count = f"{len(self.findings) or 'No'} finding{'s' * (len(self.findings) != 1)}"
        extent = f"{self.workers} ranks, {self.steps} step{'s' * (self.steps != 1)}"
        extent += f", {len(self.suppressed)} suppressed" if self.suppressed else ""
        if self.error:
            headline = f"{self.script} failed"
        elif self.steps:
            headline = f"{count} in {self.script}"
        else:
            headline = f"No training step was seen, so training was not checked. {count} in {self.script}"
        yield Paragraph(wrap_text(f"{headline} ({extent})"), "bold")
        if self.error:
            yield Paragraph(self.error, "red")
        for finding in self.findings:
            yield from _display_finding(finding)
        if self.notes:
            yield Paragraph("\n" + "\n".join(map(wrap_text, self.notes)))
        if self.unchecked:
            lines = [wrap_text(f"{', '.join(item.rules)}: {item.reason}.", "- ") for item in self.unchecked]
            yield Paragraph("\n".join(["\nNot checked:", *lines]), "dim")

    def records(self) -> list[dict[str, Any]]:
        return [finding.as_json() for finding in self.findings]

    def as_json(self) -> dict[str, Any]:
        """Return the object that `geartrain check --json SCRIPT` prints."""
        return {
            "status": self.status,
            "script": self.script,
            "ranks": self.workers,
            "steps": self.steps,
            "findings": self.records(),
            "suppressed": [finding.as_json() for finding in self.suppressed],
            "unchecked": [{"rule": rule, "reason": item.reason} for item in self.unchecked for rule in item.rules],
            "error": self.error,
            "notes": list(self.notes),
        }

    def files(self) -> Mapping[str, bytes]:
        return {"check.json": json.dumps(self.as_json(), indent=2).encode(), "check.csv": as_csv(self.records())}

    def to_html(self) -> str:
        return render_result_page(f"Check of {self.script}", self.display_items())


def _list_first(names: tuple[str, ...]) -> str:
    listed = names[:_MAX_LISTED_NAMES]
    rest = names[_MAX_LISTED_NAMES:]
    return ", ".join(listed) + (f" and {len(rest)} more" if rest else "")


def _display_finding(finding: Finding) -> Iterator[Paragraph]:
    yield Paragraph("\n" + wrap_text(f"{finding.rule}: {finding.message}"), "red")
    position = filter(None, (format_ranks(finding.ranks), f"step {finding.step}", _list_first(finding.tensors)))
    yield Paragraph("; ".join(position), label="  Where")
    if finding.modules:
        yield Paragraph(_list_first(finding.modules), label="  Module")
    if finding.location:
        yield Paragraph(f"{format_file_and_line(finding.location)}: {finding.source_line}", label="  Line")
    yield Paragraph(finding.fix, label="  Fix")
