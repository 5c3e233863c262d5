"""The `geartrain export` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from geartrain.cli.flags import (
    OverwriteFlag,
)

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain export runs/a --to tensorboard:logs\n\n"
    "WANDB_MODE=offline geartrain export runs/a runs/b --to wandb:my-project"
)


def export(
    folders: Annotated[
        list[Path], typer.Argument(metavar="DIR...", help="Folders that compare --out wrote.", show_default=False)
    ],
    to: Annotated[
        str,
        typer.Option(
            metavar="KIND:TARGET",
            help="tensorboard:FOLDER, wandb:PROJECT, mlflow:EXPERIMENT, csv:FOLDER or parquet:FOLDER.",
            show_default=False,
        ),
    ],
    overwrite: OverwriteFlag = False,
) -> None:
    """Send finished runs to an experiment tracker, or write them as tables. Prints their names."""
    from geartrain.report import trackers

    for name in trackers.export(folders, to, overwrite=overwrite):
        typer.echo(name)
