"""The `geartrain join` command."""

from __future__ import annotations

import signal
import time
from contextlib import suppress
from typing import Annotated

import typer

import geartrain
from geartrain.cli.command import CommandSpec
from geartrain.cli.output import print_notes, print_text
from geartrain.common.errors import ConfigurationError
from geartrain.common.terminal_text import escape_control_characters, wrap_text

HELP_EPILOG = "Examples:\n\ngeartrain join gt1-MTkyLjE2...\n\ngeartrain join\n\ngeartrain join --service"

_WARNING = "Its launchers and its server can run any code on this machine, as your user."

WorkersFlag = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        help="Make this machine one node with N copies of a script. Default: a node for each free NVIDIA GPU.",
    ),
]


def join(
    invite: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[INVITE]",
            help="The invite from `geartrain invite`, with any text around it, or its path. Default: the last one.",
            show_default=False,
        ),
    ] = None,
    workers: WorkersFlag = None,
    service: Annotated[
        bool, typer.Option("--service", help="Run in the background and from boot on, as a systemd user unit.")
    ] = False,
    remove_service: Annotated[bool, typer.Option("--remove-service", help="Stop and delete that unit.")] = False,
    clean: Annotated[bool, typer.Option("--clean", help="Only delete what pools have sent to this machine.")] = False,
) -> None:
    """Let this machine help with every job of a pool, until Ctrl-C or SIGTERM.

    It receives each job's code and data, and runs them with your permissions. Between jobs, it uses no GPU. It
    reconnects by itself, and needs no open port.
    """
    import asyncio

    from geartrain.pool.machine import Machine

    if clean:
        if invite or service or remove_service or workers is not None:
            raise ConfigurationError("--clean takes no invite and no other option")
        _delete_received()
        return
    if remove_service:
        if invite or service or workers is not None:
            raise ConfigurationError("--remove-service takes no invite and no other option")
        _remove_service()
        return
    server = geartrain.JobServer()
    loaded = server.machine_invite() if not invite else geartrain.Invite.load(" ".join(invite))
    if loaded is None:
        raise ConfigurationError(
            "this machine has not joined a pool yet\n"
            "  run `geartrain invite NAME` on your main machine, and then the command that it prints here"
        )

    def remember() -> None:
        if not server.serves(loaded):  # the server's machine keeps its own invite
            loaded.write(server.invite_path)

    if service:
        _install_service(loaded, workers)
        remember()
        return
    machine = Machine(loaded, workers, _print_with_time, remember)
    print_notes(
        f"Joining the pool as {loaded.machine_name}. Ctrl-C leaves it.",
        _WARNING,
    )
    if asyncio.run(machine.run()) == signal.SIGINT:
        raise typer.Exit(130)


def _install_service(invite: geartrain.Invite, workers: int | None) -> None:
    from geartrain.pool.service import JoinService

    service = JoinService()
    warnings = service.install(invite, [] if workers is None else ["--workers", str(workers)])
    print_text(f"Installed and started the service {service.name}, which joins the pool as {invite.machine_name}.")
    print_notes(
        _WARNING,
        *warnings,
        f"`journalctl --user -u {service.name}` shows its output, and `geartrain join --remove-service` removes it.",
    )


def _remove_service() -> None:
    from geartrain.pool.service import JoinService

    service = JoinService()
    print_text(f"Removed the service {service.name}." if service.remove() else "This machine has no service to remove.")


def _delete_received() -> None:
    from geartrain.pool.machine_folder import machine_folders
    from geartrain.pool.server import pool_folder

    for folder in machine_folders(pool_folder()):
        if not folder.delete_received():
            raise ConfigurationError("some files in {} could not be deleted", folder.path)
    print_notes("This machine holds no files of any job now.")


def _print_with_time(line: str) -> None:
    with suppress(OSError):  # the terminal may be gone
        print(wrap_text(escape_control_characters(line), time.strftime("%H:%M:%S  ")), flush=True)


COMMAND = CommandSpec(
    join,
    heading="Use several machines",
    summary="Let this machine help with the jobs of a pool.",
    position=1,
    epilog=HELP_EPILOG,
)
