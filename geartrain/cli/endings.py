"""How commands end that do not come to their own end: with a message and the right exit code."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import typer
from typer.core import TyperGroup

from geartrain.cli.empty_texts import refuse_empty
from geartrain.common.errors import ConfigurationError
from geartrain.common.flag_names import flags_known
from geartrain.common.usercode.exit_guard import exits_raise


class Commands(TyperGroup):
    """The group of all commands; they end by `typer.Exit`, so a SystemExit is that of code of the user's."""

    def make_context(self, *args: Any, **extra: Any) -> Any:
        """Read the command line."""
        with _interrupts_told():
            return super().make_context(*args, **extra)

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """The command that the first word names, and what is left for it."""
        name, command, words = super().resolve_command(ctx, args)
        if command is not None:
            refuse_empty(command, name, ctx, words)
        return name, command, words

    def invoke(self, ctx: Any) -> Any:
        """Run a command. Ctrl-C becomes exit code 130, an exit in a user's file a ConfigurationError."""
        try:
            with exits_raise(), flags_known(), _interrupts_told():
                return super().invoke(ctx)
        except SystemExit as leaving:
            if isinstance(leaving.__context__, BrokenPipeError):  # whoever reads has seen enough
                raise
            from geartrain.common.usercode.stack_frames import place_text, places_of_error

            place = place_text(places_of_error(leaving)[-1])
            raise ConfigurationError(
                f"the command was ended by an exit with status {leaving.code or 0}\n      {place}\n"
                "  code that geartrain calls must return: raise an error instead"
            ) from leaving


@contextmanager
def _interrupts_told() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt as error:
        print("interrupted", file=sys.stderr)
        raise typer.Exit(130) from error
