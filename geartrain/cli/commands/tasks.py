"""The `geartrain tasks` command."""

from __future__ import annotations

from geartrain.cli.flags import (
    DetailsFlag,
    JsonFlag,
)

HELP_EPILOG = ""


def tasks(details: DetailsFlag = False, as_json: JsonFlag = False) -> None:
    """List the tasks: models that train on real data."""
    _print_list("tasks", as_json, details)


def _print_list(kind: str, as_json: bool, details: bool) -> None:
    from geartrain.cli.listings import print_builtin_list

    print_builtin_list(kind, as_json, details)
