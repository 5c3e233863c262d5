"""The class of every command, which adds what they all have in common."""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand

from geartrain.cli.help_layout import format_command_help


class Command(TyperCommand):
    """A command that accepts `--ranks` for `--workers`, and whose help groups its options by topic."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        for param in self.params:
            if param.opts == ["--workers"]:
                param.opts.append("--ranks")

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(format_command_help(self, ctx, {}))
