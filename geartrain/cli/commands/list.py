"""The `geartrain list` command."""

from __future__ import annotations

from typing import Annotated

import typer

from geartrain.cli.command import CommandSpec
from geartrain.cli.flags import (
    DetailsFlag,
    JsonFlag,
)
from geartrain.common.errors import UnknownNameError

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain list strategies\n\n"
    "geartrain list strategies parameter_server:servers=4\n\n"
    "geartrain list workloads llama3-8b\n\n"
    "geartrain list clusters ethernet-10g"
)

_KINDS = ("strategies", "tasks", "workloads", "clusters", "gpus")


def list_builtins(
    kind: Annotated[
        str,
        typer.Argument(
            metavar="KIND",
            help="strategies: ways to distribute training; tasks: models with data, to train; workloads: models "
            "without data, to estimate time and memory; clusters: servers and networks; gpus: their memory and speed.",
            show_default=False,
        ),
    ],
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="[NAME]",
            help="Describe only this one. A strategy may have options, and a cluster may be a file.",
            show_default=False,
        ),
    ] = None,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """List the built-in strategies, tasks, workloads, clusters or GPUs, or describe one of them."""
    if kind not in _KINDS:
        raise UnknownNameError("kind", kind, _KINDS)
    if name is None:
        from geartrain.cli.listings import print_builtin_list

        print_builtin_list(kind, as_json, details)
    elif kind == "strategies":
        from geartrain.cli.catalog import find_strategy_description
        from geartrain.cli.strategy_description import show_strategy

        show_strategy(find_strategy_description(name), as_json, details)
    elif kind == "clusters":
        from geartrain.cli.cluster_description import show_cluster

        show_cluster(name, as_json, details)
    elif kind == "gpus":
        from geartrain.cli.cluster_description import show_cluster
        from geartrain.simulator.cluster import resolve_gpu_name

        show_cluster(resolve_gpu_name(name), as_json, details)
    else:
        from geartrain.cli.listings import print_builtin_entry

        print_builtin_entry(kind, name, as_json, details)


COMMAND = CommandSpec(
    list_builtins,
    heading="See what is built in",
    summary="List or describe strategies, tasks, workloads, clusters or GPUs.",
    position=50,
    epilog=HELP_EPILOG,
)
