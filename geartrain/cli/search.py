"""`geartrain compare --search`: passes the flags to `geartrain.search`, and shows its result."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from geartrain.cli.output import print_json, print_notes, stdout_console, try_write
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option

if TYPE_CHECKING:
    from geartrain.compare.search.result import SearchResult

DEFAULT_FOLDER = Path("runs/search")
"""A search takes long enough to be worth resuming, and its answer is a file."""


def search_from_flags(
    given: Mapping[str, Any],
    folder: Path | None,
    plot: Path | None,
    resume: bool,
    overwrite: bool,
    jobs: int | None,
    timeout: str | None,
) -> SearchResult:
    """Search with the flags that the user has given, by the names of the arguments of `geartrain.compare`."""
    from geartrain.compare.search.folder import is_search_folder, restore_search_arguments
    from geartrain.compare.search.search import search
    from geartrain.reports.figure import check_figure_path
    from geartrain.runtime.launch.launch import current_launch

    arguments = dict(given)
    if arguments.pop("engine", "simulated") != "simulated" or current_launch().size > 1:
        raise ConfigurationError(
            "--search simulates the cluster on this machine, so it takes no other engine and no launcher\n"
            "  describe your nodes with `geartrain doctor --cluster-out FILE`, and give that file as --cluster; "
            "or train on them with --strategy auto"
        )
    for name in arguments.keys() - inspect.signature(search).parameters.keys():
        raise ConfigurationError("{} does not apply to --search; leave it out", Option(name))
    folder = folder or DEFAULT_FOLDER
    if resume and is_search_folder(folder):
        arguments = restore_search_arguments(folder, arguments)
    if "task" not in arguments:
        raise ConfigurationError("--search trains the candidates, so it needs a task; give one, like --task digits")
    if plot:
        check_figure_path(plot, overwrite or resume)
    try:
        return search(
            **arguments, out=folder, resume=resume, overwrite=overwrite, jobs=jobs, timeout=timeout, progress=True
        )
    except KeyboardInterrupt as interruption:
        if not interruption.args:  # nothing has been saved yet
            raise
        print_notes(f"Interrupted. To continue, run it again with --resume {folder}")
        raise typer.Exit(130) from None


def show_search(result: SearchResult, plot: Path | None, as_json: bool, details: bool) -> int:
    """Print the result, draw the race, and return the exit code."""
    import geartrain as gt
    from geartrain.common.result import print_display_items
    from geartrain.compare.search.folder import CONFIRMATION_DIR, FIGURE_FILE

    if as_json:
        print_json(result.as_json())
        print_notes(*result.warnings())
    else:
        print_display_items(stdout_console(), result.display_items(details))
    if result.comparison.interrupted:
        return 130

    folder = result.out
    assert folder is not None, "the command always has a folder"
    figure = plot or folder / FIGURE_FILE
    written = try_write(lambda: print_notes(f"race: {result.plot().save(figure, overwrite=True)}"))
    written &= try_write(lambda: print_notes(f"report: {gt.write_report(folder / CONFIRMATION_DIR)}"))
    return 0 if result.winner is not None and written else 1
