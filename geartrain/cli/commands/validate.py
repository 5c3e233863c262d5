"""The `geartrain validate` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from geartrain.cli.flags import (
    DetailsFlag,
    JsonFlag,
    OverwriteFlag,
    TrustFlag,
)
from geartrain.common.usercode.trust_policy import allow_code_from_data_files

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain validate --quick\n\n"
    "geartrain validate --only network,hw-scaling\n\n"
    "geartrain validate --out runs/validation\n\n"
    "geartrain validate --resume runs/validation"
)


def validate(
    quick: Annotated[
        bool, typer.Option("--quick", help="Run a small part of the checks, in about two minutes.")
    ] = False,
    only: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="Sections (network, published, emulated, real) or papers with figures (hw-scaling) between commas. "
            "(default: all sections)",
        ),
    ] = None,
    files: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Folder with the grid and the published figures. (default: those that come with geartrain)",
        ),
    ] = None,
    runs: Annotated[
        Path | None,
        typer.Option(metavar="FILE.csv", help="Score predictions against a table of measured GPU runs instead."),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Write validation.json and the files of every run there.")
    ] = None,
    resume: Annotated[
        Path | None,
        typer.Option(metavar="[DIR]", help="Resume the validation in DIR, or in --out; finished runs are kept."),
    ] = None,
    overwrite: OverwriteFlag = False,
    trust: TrustFlag = False,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Measure how accurate predictions are: against emulated runs, real runs and published results.

    Exit code 0 if all accuracy targets are met, 1 if one is missed, 2 if the request is invalid.
    """
    from geartrain.cli.validation import ValidateOptions
    from geartrain.cli.validation import validate as run_validation

    options = ValidateOptions(
        quick=quick, only=only, files=files, runs=runs, out=out, resume=resume, overwrite=overwrite
    )
    with allow_code_from_data_files(trust):
        raise typer.Exit(run_validation(options, as_json, details))
