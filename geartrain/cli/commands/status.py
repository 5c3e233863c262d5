"""The `geartrain status` command."""

from __future__ import annotations

import sys
import time
from contextlib import closing
from typing import Annotated

import typer

import geartrain
from geartrain.cli.command import CommandSpec
from geartrain.cli.flags import JsonFlag
from geartrain.cli.output import print_result, stdout_console
from geartrain.common.errors import RunError
from geartrain.common.terminal_text import escape_control_characters, wrap_text

HELP_EPILOG = "Examples:\n\ngeartrain status job/invite\n\ngeartrain status job/invite --json"

_REFRESH_SECONDS = 1.0


def status(
    invite: Annotated[
        str,
        typer.Argument(
            metavar="INVITE",
            envvar="GEARTRAIN_JOIN",
            show_envvar=False,
            help="The invite from `geartrain serve`, or its path, here or in $GEARTRAIN_JOIN.",
            show_default=False,
        ),
    ],
    as_json: JsonFlag = False,
) -> None:
    """Show the progress and the nodes of an elastic job.

    On a terminal, it is updated until the job ends or you press Ctrl-C. In a pipe or with --json, it is printed once.
    """
    if as_json or not sys.stdout.isatty() or stdout_console().is_dumb_terminal:
        print_result(geartrain.status(invite), as_json, details=False)
    else:
        _show_live(invite)


def _show_live(invite: str) -> None:
    from rich.live import Live
    from rich.text import Text

    from geartrain.elastic.invite import Invite
    from geartrain.elastic.observer import JobObserver

    with closing(JobObserver(Invite.load(invite))) as observer:
        current = observer.read()
        with Live(Text(str(current)), console=stdout_console(), auto_refresh=False) as live:
            while current.state not in ("finished", "failed"):
                time.sleep(_REFRESH_SECONDS)
                try:
                    current = observer.read()
                    text = Text(str(current))
                except RunError as error:
                    warning = escape_control_characters(wrap_text(f"Reconnecting: {error}"))
                    text = Text.assemble((warning, "yellow"), (f"\n\nLast seen:\n{current}", "dim"))
                live.update(text, refresh=True)


COMMAND = CommandSpec(
    status,
    heading="Train and compare",
    summary="Show the progress and the nodes of an elastic job.",
    position=16,
    epilog=HELP_EPILOG,
)
