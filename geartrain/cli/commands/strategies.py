"""The `geartrain strategies` command."""

from __future__ import annotations

from typing import Annotated

import typer

from geartrain.cli.flags import (
    DetailsFlag,
    JsonFlag,
)

HELP_EPILOG = "Examples:\n\ngeartrain strategies\n\ngeartrain strategies parameter_server:servers=4"


def strategies(
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="[NAME[:KEY=VALUE,...]]",
            help="Show one strategy: its update rule, costs, options and paper.",
            show_default=False,
        ),
    ] = None,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """List all strategies, or show what one does, what it costs and when to use it."""
    if name is None:
        _print_list("strategies", as_json, details)
        return
    from geartrain.cli.show_strategy import show_strategy

    show_strategy(name, as_json, details)


def _print_list(kind: str, as_json: bool, details: bool) -> None:
    from geartrain.cli.listings import print_builtin_list

    print_builtin_list(kind, as_json, details)
