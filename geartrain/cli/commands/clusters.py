"""The `geartrain clusters` command."""

from __future__ import annotations

from typing import Annotated

import typer

from geartrain.cli.flags import (
    DetailsFlag,
    JsonFlag,
)

HELP_EPILOG = "Examples:\n\ngeartrain clusters\n\ngeartrain clusters ethernet-10g\n\ngeartrain clusters t4"


def clusters(
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="[NAME|FILE]",
            help="Show the constants of one cluster or device, and their sources.",
            show_default=False,
        ),
    ] = None,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """List the built-in clusters and devices, or show the constants of one and their sources."""
    if name is None:
        _print_list("clusters", as_json, details)
        return
    from geartrain.cli.show_cluster import show_cluster

    show_cluster(name, as_json, details)


def _print_list(kind: str, as_json: bool, details: bool) -> None:
    from geartrain.cli.listings import print_builtin_list

    print_builtin_list(kind, as_json, details)
