"""Rejects empty command-line arguments, which usually come from an unset shell variable.

Python treats an empty path as the current directory, so `--out "$DIR"` would otherwise write there.
"""

from __future__ import annotations

from typing import Any

from geartrain.common.errors import ConfigurationError

_SCRIPT_ARGS_PARAM = "args"
"""The parameter that collects a script's own arguments, which may be empty."""


def reject_empty_args(command: Any, name: str | None, parent: Any, args: list[str]) -> None:
    """Raise `ConfigurationError` if an argument of the command is an empty string.

    Args:
        command, name: The Typer command and its name.
        parent: The context of the command's group.
        args: The arguments after the command name.
    """
    ctx = command.context_class(command, info_name=name, parent=parent)
    try:
        parsed, _, _ = command.make_parser(ctx).parse_args(list(args))
    except Exception:  # reported when the command itself parses them
        return
    for parameter, value in parsed.items():
        values = value if isinstance(value, list | tuple) else [value]
        if parameter != _SCRIPT_ARGS_PARAM and any(isinstance(item, str) and not item.strip() for item in values):
            raise ConfigurationError(f"{_display_name(command, parameter)} is empty: is a shell variable not set?")


def _display_name(command: Any, name: str) -> str:
    """Return a parameter's flag, or its upper-case name if it is positional."""
    param = next(parameter for parameter in command.params if parameter.name == name)
    return str(param.opts[0] if param.param_type_name == "option" else name.upper())
