"""The `geartrain status` command."""

from __future__ import annotations

import sys
import threading
import time
from contextlib import closing
from typing import Annotated

import typer

import geartrain
from geartrain.cli.command import CommandSpec
from geartrain.cli.flags import JsonFlag
from geartrain.cli.output import print_notes, print_result, stdout_console
from geartrain.common.errors import ConfigurationError, GeartrainError, RunError
from geartrain.common.terminal_text import escape_control_characters, wrap_text

HELP_EPILOG = "Examples:\n\ngeartrain status\n\ngeartrain status --json\n\ngeartrain status --web"

_REFRESH_SECONDS = 1.0


def status(
    invite: Annotated[
        str | None,
        typer.Argument(
            metavar="[INVITE]",
            envvar="GEARTRAIN_JOIN",
            show_envvar=False,
            help="An invite or its path. Default: $GEARTRAIN_JOIN, or else this machine's pool.",
            show_default=False,
        ),
    ] = None,
    as_json: JsonFlag = False,
    web: Annotated[bool, typer.Option("--web", help="Serve it as a live page on this machine, until Ctrl-C.")] = False,
) -> None:
    """Show the machines of the pool, the progress of its job, and its recent jobs.

    While a job runs, a terminal is updated until it ends or you press Ctrl-C. Otherwise, the status is printed once.
    """
    if web and as_json:
        raise ConfigurationError("--web and --json exclude each other")
    if web:
        _serve_page(invite)
    elif as_json or not sys.stdout.isatty() or stdout_console().is_dumb_terminal:
        print_result(geartrain.status(invite), as_json, details=False)
    else:
        _show_live(invite)


def _show_live(invite: str | None) -> None:
    from rich.live import Live
    from rich.text import Text

    from geartrain.pool.status import observe

    with closing(observe(invite)) as observer:
        current = observer.read()
        if current.state == "not started" and all(node.state in ("idle", "offline") for node in current.nodes):
            print_result(current, as_json=False, details=False)
            return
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


def _serve_page(invite: str | None) -> None:
    from geartrain.pool.status import observe
    from geartrain.reports.pool_page import ProgressTrace, render_pool_page
    from geartrain.reports.pool_server import PoolPageServer

    trace = ProgressTrace()
    with closing(observe(invite)) as observer:
        current = observer.read()
        with PoolPageServer(render_pool_page(current, trace)) as server:
            threading.Thread(target=server.serve_forever, name="status page", daemon=True).start()
            try:
                typer.echo(server.url)
                print_notes("Open this address in a browser on this machine. Ctrl-C stops the page.")
                while True:
                    problem = None
                    try:
                        current = observer.read()
                    except GeartrainError as error:
                        problem = f"Reconnecting: {error}"
                    trace.add(current)
                    server.content = render_pool_page(current, trace, problem)
                    time.sleep(_REFRESH_SECONDS)
            finally:
                server.shutdown()


COMMAND = CommandSpec(
    status,
    heading="Use several machines",
    summary="Show the machines of the pool, and the progress of its job.",
    position=3,
    epilog=HELP_EPILOG,
)
