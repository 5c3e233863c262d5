"""How a command is declared, and the class that adds what all commands have in common."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import typer
from typer.core import TyperCommand

from geartrain.cli.flags import VerboseFlag, given_parameters
from geartrain.cli.help_layout import format_command_help
from geartrain.cli.startup import import_at_startup, import_nats_client
from geartrain.common.logs import log_to_stderr

_POOL_COMMANDS = ("invite", "join", "logs", "run", "serve", "status")
_COMMANDS_WITHOUT_JOB = ("invite", "list", "logs", "report", "serve", "status")


class Command(TyperCommand):
    """A command with `--verbose`, and with help that groups its options by topic."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self.params.append(_verbose_option())

    def invoke(self, ctx: Any) -> Any:
        with log_to_stderr(ctx.params.pop("verbose")):
            if self.name in _POOL_COMMANDS:
                import_nats_client()
            if self._has_flags_to_check(ctx):
                import_at_startup("geartrain.cli.argument_checks")
                from geartrain.cli.argument_checks import check_arguments

                check_arguments(ctx.params)
            return super().invoke(ctx)

    def _has_flags_to_check(self, ctx: Any) -> bool:
        """The checks import the simulator, which takes a third of the time of a short command."""
        if self.name in _COMMANDS_WITHOUT_JOB:
            return False
        options = {parameter.name for parameter in self.params if parameter.param_type_name == "option"}
        return self.name not in _POOL_COMMANDS or bool(options & given_parameters(ctx))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(format_command_help(self, ctx, {}))


@dataclass(frozen=True)
class CommandSpec:
    """A command of the core, or one that a part declares in the group "geartrain.commands".

    `--help` imports the module of every command, so such a module imports nothing slow at its top.

    Attributes:
        function: Runs the command. Typer makes the flags from its parameters.
        heading: The heading under which `geartrain --help` lists the command.
        summary: Its line there.
        position: Its place in that list, in ascending order. Each heading has a decade.
        epilog: The examples at the end of its own help.
        command_class: Parses the arguments and calls `function`.
    """

    function: Callable[..., None]
    heading: str
    summary: str
    position: int
    epilog: str
    command_class: type[Command] = Command


def _verbose_option() -> Any:
    """Return the `--verbose` option. Typer makes options only from the parameters of a command's function."""

    def function(verbose: VerboseFlag = False) -> None: ...

    app = typer.Typer(add_completion=False)
    app.command()(function)
    return typer.main.get_command(app).params[0]
