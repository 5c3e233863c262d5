"""The `geartrain reproduce` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

import geartrain
from geartrain.cli.command import CommandSpec
from geartrain.cli.flags import DetailsFlag, JsonFlag, OverwriteFlag
from geartrain.cli.output import print_notes, print_result, try_write
from geartrain.common.errors import ConfigurationError

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain reproduce --list\n\n"
    "geartrain reproduce ps-p2p-ring\n\n"
    "geartrain reproduce adascale --device cuda"
)


def reproduce(
    name: Annotated[
        str | None,
        typer.Argument(metavar="[NAME]", help="The paper's name, arXiv number or link.", show_default=False),
    ] = None,
    show_list: Annotated[
        bool, typer.Option("--list", help="Show the papers with their recorded numbers, and run nothing.")
    ] = False,
    device: Annotated[
        str | None, typer.Option(metavar="NAME", help="Train on cpu, cuda or mps. (default: cpu)")
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Folder for the figure and the results. (default: runs/reproduce-NAME, replaced each time)",
        ),
    ] = None,
    overwrite: OverwriteFlag = False,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Repeat a paper's experiment, print our number beside the paper's, and draw the figure.

    Exit code 0 whatever the numbers, 1 if a run failed or nothing could be saved, 2 if the request is invalid.
    """
    from geartrain.common.output_files import output_folder
    from geartrain.papers.catalog import find_paper
    from geartrain.papers.result import FIGURE_FILES, RESULT_FILES

    if show_list:
        if name is not None or device is not None or out is not None or overwrite:
            raise ConfigurationError("--list runs nothing; leave out NAME, --device, --out and --overwrite")
        print_result(geartrain.recorded_papers(), as_json, details)
        return
    if name is None:
        raise ConfigurationError("give a paper, like `geartrain reproduce dear`; --list shows them all")

    name = find_paper(name)
    if out is None:
        out = Path("runs", f"reproduce-{name}")
        overwrite = True
    with output_folder(out, RESULT_FILES + FIGURE_FILES, overwrite=overwrite):
        pass  # raises now if the results could not be saved afterwards
    result = geartrain.reproduce(name, device=device, progress=True)
    print_result(result, as_json, details)
    if not try_write(lambda: result.save(out, overwrite=overwrite)):
        raise typer.Exit(1)
    written = [file_name for file_name in FIGURE_FILES + RESULT_FILES if (out / file_name).exists()]
    print_notes(f"saved in {out}: {', '.join(written)}")


COMMAND = CommandSpec(
    reproduce,
    heading="Train and compare",
    summary="Test a paper's claim, and draw its figure.",
    position=12,
    epilog=HELP_EPILOG,
)
