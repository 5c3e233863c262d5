"""The `geartrain serve` command."""

from __future__ import annotations

import signal
from types import FrameType
from typing import Annotated

import typer

import geartrain
from geartrain.cli.command import CommandSpec
from geartrain.cli.output import print_text

HELP_EPILOG = "Examples:\n\ngeartrain serve --address vm.example.org\n\ngeartrain serve --stop"

AddressFlag = Annotated[
    str | None,
    typer.Option(
        metavar="HOST[:PORT]",
        help="Where other machines reach this one. It is remembered. Default: all its addresses, and port 4333.",
    ),
]


class _Terminated(BaseException):
    """Raised on SIGTERM."""


def serve(
    address: AddressFlag = None,
    stop: Annotated[bool, typer.Option("--stop", help="Stop the server that is running on this machine.")] = False,
) -> None:
    """Run the pool's server in the foreground, until Ctrl-C or SIGTERM.

    `invite` and `run` start it in the background when they need it, so this is mainly for a service manager. It needs
    one open TCP port, but no GPU and no PyTorch. All invites remain valid when it starts again.
    """
    if stop:
        was_running = geartrain.JobServer().stop_any()
        print_text("Stopped the pool's server." if was_running else "No server of a pool is running on this machine.")
        return
    previous_handler = signal.signal(signal.SIGTERM, _exit_normally)
    try:
        with geartrain.serve(address) as server:
            print_text(f"Serving the pool at {server.invite.address}")
            print_text("To add a machine, run `geartrain invite NAME` in another terminal here.")
            server.wait()
    except _Terminated:
        return
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def _exit_normally(signum: int, frame: FrameType | None) -> None:
    raise _Terminated


COMMAND = CommandSpec(
    serve,
    heading="Use several machines",
    summary="Run the pool's server in the foreground, or stop it.",
    position=5,
    epilog=HELP_EPILOG,
)
