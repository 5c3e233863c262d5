"""The `geartrain serve` command."""

from __future__ import annotations

import logging
import shlex
import signal
import time
from contextlib import closing
from types import FrameType
from typing import TYPE_CHECKING, Annotated

import typer

import geartrain
from geartrain.cli.command import CommandSpec
from geartrain.cli.output import print_text
from geartrain.common.errors import ConfigurationError

if TYPE_CHECKING:
    from geartrain.elastic.server import JobServer

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.5

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain serve --address vm.example.org:4222 --out job\n\n"
    "geartrain serve --address 192.168.1.20:4222 --out job --min-nodes 2"
)


class _Terminated(BaseException):
    """Raised on SIGTERM. It is not an `Exception`, which `serve` would take for a fault in its reporting."""


def serve(
    address: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Where the nodes reach this machine.", show_default=False)
    ],
    out: Annotated[
        str, typer.Option(metavar="DIR", help="A folder for the invite and the credentials.", show_default=False)
    ],
    min_nodes: Annotated[int, typer.Option(metavar="N", help="The main node waits while there are fewer nodes.")] = 1,
) -> None:
    """Run the server of elastic jobs, and write DIR/invite, the secret with which nodes join.

    It needs the program nats-server and one open TCP port, but no GPU. It relays one job after the other until
    Ctrl-C or SIGTERM. The same command starts it again with the same invite.
    """
    previous_handler = signal.signal(signal.SIGTERM, _exit_normally)
    try:
        with geartrain.serve(address, out, min_nodes=min_nodes) as server:
            typer.echo(_describe(server))
            try:
                _print_changes(server)
            except Exception as error:  # leaving this block would stop the server, and cut off all nodes
                logger.warning("The server is still running, but no longer reports on the job: %s", error)
            server.wait()
    except _Terminated:
        return
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def _exit_normally(signum: int, frame: FrameType | None) -> None:
    raise _Terminated


def _print_changes(server: JobServer) -> None:
    """Print the job's events and changes of state for as long as the server runs."""
    from geartrain.elastic.observer import JobObserver
    from geartrain.elastic.status import JobStatus

    previous = JobStatus(state="not started")
    has_old_events = server.is_resumed
    with closing(JobObserver(server.local_invite)) as observer:
        while server.is_running:
            time.sleep(_POLL_SECONDS)
            try:
                current = observer.poll()
            except ConfigurationError:  # the main node has another version, but a later one may not
                continue
            if current is None:
                continue
            if has_old_events:
                previous = JobStatus(state="not started", events=current.events)
                has_old_events = False
            for line in current.changes_since(previous):
                print_text(line)
            previous = current


def _describe(server: JobServer) -> str:
    address = server.invite.address
    invite = shlex.quote(str(server.invite_path))
    headline = f"Serving elastic jobs at {address}"
    if server.listen_address != address:
        headline += f" (listening on {server.listen_address})"
    if not server.is_resumed:
        advice = f"Copy {invite} to each node. Keep it as secret as the model."
    elif server.has_new_invite:
        advice = f"The invite has changed. Copy {invite} to each node again."
    else:
        advice = "The invite is unchanged, and running nodes reconnect by themselves."
    commands = (
        f"  geartrain train ... --join {invite} --main    # on one node\n"
        f"  geartrain train ... --join {invite}           # on the others\n"
        f"  geartrain status {invite}\n"
    )
    return f"{headline}\n\n{advice}\n\n{commands}"


COMMAND = CommandSpec(
    serve,
    heading="Train and compare",
    summary="Run the server of an elastic job, which nodes join and leave.",
    position=15,
    epilog=HELP_EPILOG,
)
