"""The `geartrain run` command."""

from __future__ import annotations

from typing import Annotated

import typer

from geartrain.cli.flags import (
    DetailsFlag,
    JsonFlag,
    MaxRestartsFlag,
    ModuleFlag,
    OverwriteFlag,
    ScriptArguments,
    ScriptPathArgument,
    TimeoutFlag,
    TraceFileFlag,
)

HELP_EPILOG = (
    "Examples:\n\ngeartrain run --workers 2 train.py --epochs 2\n\ngeartrain run --workers 4 --max-restarts 3 train.py"
)


def run(
    script: ScriptPathArgument,
    args: ScriptArguments = None,
    workers: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Number of processes. (default: 2, or all that the launcher started)",
            show_default=False,
        ),
    ] = None,
    trace: TraceFileFlag = None,
    overwrite: OverwriteFlag = False,
    module: ModuleFlag = False,
    timeout: TimeoutFlag = None,
    max_restarts: MaxRestartsFlag = 0,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Run a torchrun script on this machine, and show where its time goes. Options go before SCRIPT."""
    from geartrain.cli import run_script

    raise typer.Exit(
        run_script.run(
            script,
            args or [],
            ranks=workers,
            module=module,
            trace=trace,
            overwrite=overwrite,
            timeout=timeout,
            max_restarts=max_restarts,
            as_json=as_json,
            details=details,
        )
    )
