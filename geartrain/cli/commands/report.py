"""The `geartrain report` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from geartrain.cli.flags import (
    OverwriteFlag,
)
from geartrain.cli.output import print_notes, stdout_console

HELP_EPILOG = "Examples:\n\ngeartrain report runs/a\n\ngeartrain report runs/real runs/simulated --out both.html"


def report(
    folders: Annotated[
        list[Path],
        typer.Argument(
            metavar="DIR...",
            help="Folders that compare --out or validate --out wrote.",
            show_default=False,
        ),
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="The page to write. (default: report.html in DIR, or here when there are several)"
        ),
    ] = None,
    overwrite: OverwriteFlag = False,
) -> None:
    """Make an HTML page of finished runs: the winner, tables, figures and timelines. Prints its path."""
    from geartrain.report.page import write_report

    damaged: list[str] = []
    path = write_report(folders, out, damaged.append, overwrite=overwrite)
    stdout_console().print(str(path), markup=False, soft_wrap=True)
    print_notes(*damaged)
    raise typer.Exit(2 if damaged else 0)
