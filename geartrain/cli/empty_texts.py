"""An empty text on the command line names nothing; it comes from a variable that is not set.

Python takes an empty path for the current folder, so that `--out "$DIR"` would write there.
"""

from __future__ import annotations

from typing import Any

from geartrain.common.errors import ConfigurationError

_SCRIPTS_OWN = "args"
"""The parameter that takes what belongs to a script: that may be anything."""


def refuse_empty(command: Any, name: str | None, parent: Any, words: list[str]) -> None:
    """ConfigurationError where a command is given an empty text.

    Args:
        command, name: of typer.
        parent: the context of the group that it belongs to.
        words: that follow its name.
    """
    ctx = command.context_class(command, info_name=name, parent=parent)
    try:
        given, _, _ = command.make_parser(ctx).parse_args(list(words))
    except Exception:  # what is wrong with them is told when the command itself reads them
        return
    for parameter, value in given.items():
        values = value if isinstance(value, list | tuple) else [value]
        if parameter != _SCRIPTS_OWN and any(isinstance(one, str) and not one.strip() for one in values):
            raise ConfigurationError(f"{_flag(command, parameter)} is empty: is a shell variable not set?")


def _flag(command: Any, name: str) -> str:
    """How the user writes a parameter."""
    found = next(parameter for parameter in command.params if parameter.name == name)
    return str(found.opts[0] if found.param_type_name == "option" else name.upper())
