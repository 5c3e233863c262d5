"""The Typer command group, which turns Ctrl-C and exits in user code into messages and exit codes."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import typer
from typer.core import TyperGroup

from geartrain.cli.empty_args import reject_empty_args
from geartrain.common.errors import ConfigurationError
from geartrain.common.flag_names import keep_flag_names
from geartrain.common.usercode.exit_guard import intercept_os_exit


class CommandGroup(TyperGroup):
    """The group of all commands. They exit through `typer.Exit`, so any `SystemExit` comes from user code."""

    def make_context(self, *args: Any, **extra: Any) -> Any:
        """Parse the command line, exiting with code 130 on Ctrl-C."""
        with _exit_on_interrupt():
            return super().make_context(*args, **extra)

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Return the selected command and its arguments, rejecting empty ones."""
        name, command, remaining = super().resolve_command(ctx, args)
        if command is not None:
            reject_empty_args(command, name, ctx, remaining)
        return name, command, remaining

    def invoke(self, ctx: Any) -> Any:
        """Run a command. Ctrl-C becomes exit code 130, an exit in a user's file a ConfigurationError."""
        try:
            with intercept_os_exit(), keep_flag_names(), _exit_on_interrupt():
                return super().invoke(ctx)
        except SystemExit as exit_error:
            if isinstance(exit_error.__context__, BrokenPipeError):  # the reader closed the pipe
                raise
            from geartrain.common.usercode.stack_frames import format_source_location, user_traceback

            location = format_source_location(user_traceback(exit_error)[-1])
            raise ConfigurationError(
                f"the command was ended by an exit with status {exit_error.code or 0}\n      {location}\n"
                "  code that geartrain calls must return: raise an error instead"
            ) from exit_error


@contextmanager
def _exit_on_interrupt() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt as error:
        print("interrupted", file=sys.stderr)
        raise typer.Exit(130) from error
