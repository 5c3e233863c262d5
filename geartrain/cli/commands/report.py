"""Implements `geartrain report`, which turns run folders into an HTML page."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from geartrain.cli.output import print_notes, stdout_console
from geartrain.report.page import write_report


def report(folders: Sequence[Path], out: Path | None, overwrite: bool) -> int:
    """Write the report and print its path. Return exit code 2 if any input file is corrupt."""
    damaged: list[str] = []
    path = write_report(folders, out, damaged.append, overwrite=overwrite)
    stdout_console().print(str(path), markup=False, soft_wrap=True)
    print_notes(*damaged)
    return 2 if damaged else 0
