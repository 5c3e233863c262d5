"""The `geartrain workloads` command."""

from __future__ import annotations

from geartrain.cli.flags import (
    DetailsFlag,
    JsonFlag,
)

HELP_EPILOG = ""


def workloads(details: DetailsFlag = False, as_json: JsonFlag = False) -> None:
    """List the workloads: models that are simulated for timing only, without training."""
    _print_list("workloads", as_json, details)


def _print_list(kind: str, as_json: bool, details: bool) -> None:
    from geartrain.cli.listings import print_builtin_list

    print_builtin_list(kind, as_json, details)
