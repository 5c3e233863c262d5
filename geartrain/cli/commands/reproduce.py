"""The `geartrain reproduce` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

import geartrain
from geartrain.cli.flags import (
    DetailsFlag,
    JsonFlag,
    OverwriteFlag,
    TrustFlag,
)
from geartrain.cli.output import (
    print_error,
    print_notes,
    print_result,
)
from geartrain.cli.resume_option import resolve_run_folder
from geartrain.cli.startup import import_torch_with_gc_paused
from geartrain.common.errors import ConfigurationError

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain reproduce --quick\n\n"
    "geartrain reproduce --only network,hw-scaling\n\n"
    "geartrain reproduce --out runs/validation\n\n"
    "geartrain reproduce --resume runs/validation"
)


def reproduce(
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
    import_torch_with_gc_paused()
    from geartrain.papers.reproduce import RESULT_FILE, has_results

    folder = resolve_run_folder(out, resume)
    if resume is not None and out is None and not has_results(resume):
        raise ConfigurationError(f"there is no validation to resume in {str(resume)!r}; begin one with --out")
    result = geartrain.reproduce(
        quick=quick,
        only=only,
        files=files,
        runs=runs,
        out=folder,
        resume=resume is not None,
        overwrite=overwrite,
        trust=trust,
        progress=True,
    )
    print_result(result, as_json, details)
    if result.write_error is not None:
        print_error(result.write_error)
    elif folder is not None:
        print_notes(f"results: {folder / RESULT_FILE}")
    if result.interrupted:
        raise typer.Exit(130)
    if not result.checked:
        print_notes("nothing was checked")
        raise typer.Exit(2)
    if result.missed or result.write_error is not None:
        raise typer.Exit(1)
