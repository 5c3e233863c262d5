"""The `geartrain logs` command."""

from __future__ import annotations

from typing import Annotated

import typer

from geartrain.cli.command import CommandSpec
from geartrain.cli.output import print_notes

HELP_EPILOG = "Examples:\n\ngeartrain logs laptop"


def logs(
    name: Annotated[str, typer.Argument(metavar="NAME", help="A machine that has joined.", show_default=False)],
) -> None:
    """Show the end of another machine's output in its current or last job, without secrets.

    This works on the server's machine, and with an invite that has --launch.
    """
    import asyncio

    from geartrain.pool.logs import fetch_log
    from geartrain.pool.status import own_pool_invite

    text = asyncio.run(fetch_log(own_pool_invite(), name)).rstrip("\n")
    if text:
        typer.echo(text)
    else:
        print_notes(f"{name} has no output of a job yet.")


COMMAND = CommandSpec(
    logs,
    heading="Use several machines",
    summary="Show another machine's output in its current or last job.",
    position=4,
    epilog=HELP_EPILOG,
)
