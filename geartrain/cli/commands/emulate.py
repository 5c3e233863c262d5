"""The `geartrain emulate` command."""

from __future__ import annotations

from typing import Annotated

import typer

from geartrain.cli.flags import (
    DetailsFlag,
    JsonFlag,
    OverwriteFlag,
    ScriptArguments,
    TimeoutFlag,
    TraceFileFlag,
)

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain emulate --cluster slow-link.toml --workers 4 train.py --epochs 2\n\n"
    "geartrain emulate --clean"
)


def emulate(
    script: Annotated[
        str | None, typer.Argument(metavar="[SCRIPT]", help="A Python file written for torchrun.", show_default=False)
    ] = None,
    args: ScriptArguments = None,
    cluster: Annotated[
        str, typer.Option(metavar="NAME|FILE", help="A preset (geartrain clusters), TOML or nccl-tests file.")
    ] = "ethernet-1g",
    workers: Annotated[int, typer.Option(metavar="N", help="Number of ranks.")] = 4,
    trace: TraceFileFlag = None,
    overwrite: OverwriteFlag = False,
    compute: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL",
            help="Sleep for what computing would take on the cluster's devices: fitted, roofline, "
            '"constant:10 us" per operation, table:FILE, profile:FILE. (default: it takes what this machine takes)',
        ),
    ] = None,
    torchrun: Annotated[
        bool, typer.Option("--torchrun", help="Start the ranks with torchrun on each node; slower than the default.")
    ] = False,
    clean: Annotated[
        bool,
        typer.Option("--clean", help="Remove processes and networks left by crashed runs, then run SCRIPT if given."),
    ] = False,
    timeout: TimeoutFlag = None,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Run a torchrun script as real processes on this machine, with the cluster's bandwidth and latency.

    Linux only; needs root, or the right to create user namespaces. Options go before SCRIPT.
    """
    from geartrain.cli import emulation as emulating

    raise typer.Exit(
        emulating.emulate(
            script,
            args or [],
            cluster=cluster,
            ranks=workers,
            compute=compute,
            torchrun=torchrun,
            clean=clean,
            timeout=timeout,
            trace=trace,
            overwrite=overwrite,
            as_json=as_json,
            details=details,
        )
    )
