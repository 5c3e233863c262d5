"""The `geartrain invite` command."""

from __future__ import annotations

from typing import Annotated

import typer

import geartrain
from geartrain.cli.command import CommandSpec
from geartrain.cli.commands.serve import AddressFlag
from geartrain.cli.output import print_notes, print_text
from geartrain.common.errors import ConfigurationError

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain invite laptop\n\n"
    "geartrain invite desktop --launch --address vm.example.org\n\n"
    "geartrain invite --revoke laptop"
)


def invite(
    name: Annotated[str, typer.Argument(metavar="NAME", help="A name for the other machine.", show_default=False)],
    address: AddressFlag = None,
    launch: Annotated[
        bool, typer.Option("--launch", help="Let it start jobs, and so run code on all machines of the pool.")
    ] = False,
    revoke: Annotated[bool, typer.Option("--revoke", help="Remove the machine from the pool at once.")] = False,
) -> None:
    """Print the command with which another machine joins this machine's pool.

    The first invite creates the pool, and starts its server in the background. Only that command goes to standard
    output. The same name gives the same invite again, until it is revoked.
    """
    from geartrain.network.interfaces import own_ip_addresses
    from geartrain.network.invite import check_user_name, is_loopback, split_address
    from geartrain.pool import wsl

    server = geartrain.JobServer()
    if revoke:
        if launch or address is not None:
            raise ConfigurationError("--revoke takes only a name; leave out --launch and --address")
        server.revoke(name)
        print_text(f"Revoked the invite of {name}. It is disconnected, and cannot come back.")
        return
    check_user_name(name)
    if server.start_in_background(address, is_public=True):
        print_notes("Started the pool's server in the background. `geartrain serve --stop` stops it.")
    created = server.add_invite(name, can_launch=launch)
    print_notes(f"Run this on {name}:", "")
    typer.echo(f"geartrain join {created.encode()}")  # on one line, however narrow the terminal is
    host, port = split_address(created.address)
    rights = "read your jobs' code, data and models"
    if created.can_launch:
        rights = "run code on every machine that has joined"
    print_notes("", f"Keep it secret: it lets anyone {rights}.")
    if wsl.is_wsl() and not is_loopback(host):
        print_notes("")
        for step in wsl.steps_to_open_port(name, next(iter(own_ip_addresses()), host), port):
            typer.echo(step.terminal_text(), err=True)
    else:
        hosts = " or ".join([host, *created.other_hosts])
        print_notes(
            f"{name} must reach TCP port {port} at {hosts}. If it needs another address, repeat this with --address."
        )


COMMAND = CommandSpec(
    invite,
    heading="Use several machines",
    summary="Add a machine to your pool, or remove one.",
    position=0,
    epilog=HELP_EPILOG,
)
