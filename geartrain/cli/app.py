"""Assembles the command line from the files of `geartrain.cli.commands` and the commands of the parts."""

from __future__ import annotations

import pkgutil
from collections.abc import Collection
from typing import Annotated

import typer

from geartrain.cli.command import CommandSpec
from geartrain.cli.commands import (
    check,
    compare,
    doctor,
    invite,
    join,
    logs,
    predict,
    report,
    run,
    serve,
    status,
    train,
)
from geartrain.cli.commands import list as list_command
from geartrain.cli.errors import CommandGroup
from geartrain.common.parts import part_entry_points


def _print_version_or_help(
    context: typer.Context,
    version: Annotated[bool, typer.Option("--version", help="Print the version.", is_eager=True)] = False,
) -> None:
    if version:
        from geartrain import __version__

        typer.echo(f"geartrain {__version__}")
        raise typer.Exit
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())
        raise typer.Exit(2)


def _find_commands() -> dict[str, CommandSpec]:
    """Return all commands by name. A part extends a command of the core by declaring one of the same name."""
    commands = {
        "check": check.COMMAND,
        "compare": compare.COMMAND,
        "doctor": doctor.COMMAND,
        "invite": invite.COMMAND,
        "join": join.COMMAND,
        "list": list_command.COMMAND,
        "logs": logs.COMMAND,
        "predict": predict.COMMAND,
        "report": report.COMMAND,
        "run": run.COMMAND,
        "serve": serve.COMMAND,
        "status": status.COMMAND,
        "train": train.COMMAND,
    }
    for name, reference in part_entry_points("geartrain.commands").items():
        commands[name] = pkgutil.resolve_name(reference)
    return commands


COMMANDS = _find_commands()


def make_app(words: Collection[str]) -> typer.Typer:
    """Return the app for a command line that consists of `words`.

    Typer builds the flags of all commands at each start. So a command that the line does not name is only listed.
    """
    app = typer.Typer(
        cls=CommandGroup,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"]},
        help="Train PyTorch models faster on the machines that you have.",
        epilog="`geartrain COMMAND --help` shows the options of a command, with examples.",
    )
    app.callback(invoke_without_command=True)(_print_version_or_help)
    for name, spec in sorted(COMMANDS.items(), key=lambda item: item[1].position):
        if name not in words:
            app.command(name, rich_help_panel=spec.heading, short_help=spec.summary)(_only_listed)
            continue
        register = app.command(
            name,
            cls=spec.command_class,
            rich_help_panel=spec.heading,
            short_help=spec.summary,
            epilog=spec.epilog,
        )
        register(spec.function)
    return app


def _only_listed() -> None:
    raise AssertionError("a command cannot be called without naming it")


app = make_app(COMMANDS)
"""The app with the flags of all commands."""
