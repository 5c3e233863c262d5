"""`geartrain report`: from folders of runs to one page."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from geartrain.analysis.report.page import write_report
from geartrain.cli.output import results, tell


def report(folders: Sequence[Path], out: Path | None) -> int:
    """Write the page and say where it stands; the exit code, which is 1 where something in the folders is damaged."""
    damaged: list[str] = []
    path = write_report(folders, out, damaged.append)
    results().print(str(path), markup=False, soft_wrap=True)
    tell(*damaged)
    return 1 if damaged else 0
