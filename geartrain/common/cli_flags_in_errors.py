"""Rewrites command-line flags in errors and results as keyword arguments for Python callers.

--checkpoint-every needs a folder to write to       on the command line
checkpoint_every needs a folder to write to         from Python
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from geartrain.common.errors import GeartrainError
from geartrain.common.options import on_command_line, options_as_flags

_FLAG = r"(?<![\w-])--(?P<flag>[a-z]+(?:-[a-z]+)*)"
_WORD_VALUES = "real|simulated|emulated|speed|geartrain|torchtitan|deepspeed|accelerate|megatron|roofline|digits"
# A flag may also be followed by the next word of its sentence. A value is quoted, a placeholder, a known word, or has
# a digit or a separator in it. Its final punctuation belongs to the sentence, except for the comma of a one-item list.
_NON_WORD_VALUE = r"[\w./=:,+-]*(?:\d|[_/=:]\w)[\w./=:,+-]*"
_VALUE = rf"""'[^']*'|"[^"]*"|[\d,]+,\Z|(?:[A-Z]+|{_WORD_VALUES}|{_NON_WORD_VALUE})(?<![.,:])(?![\w-])"""
_COMMAND = r"`(?:geartrain )?[a-z]+ [^`]*`|geartrain [a-z]+ --.*"
_COMMAND_OR_FLAG = re.compile(rf"{_COMMAND}|{_FLAG}(?:\s(?!--)(?P<value>{_VALUE}))?")
_NUMBER = re.compile(r"-?(?:\d+(?:\.\d+)?(?:e[+-]?\d+)?|inf|nan)")

_PYTHON_BY_SWITCH = {
    "details": "details()",
    "json": "as_json()",
    "no-fake-cuda": "fake_cuda=False",
    "no-share-ranks": "share_ranks=False",
    **{
        flag: f"{flag.replace('-', '_')}=True"
        for flag in ("charge-evaluation", "keep-models", "overwrite", "resume", "shapes-only", "simulate")
    },
}


@contextmanager
def keep_flag_names_in_errors() -> Iterator[None]:
    """Keep flag names in error messages while a CLI command runs."""
    with options_as_flags():
        yield


@contextmanager
def use_argument_names_in_errors() -> Iterator[None]:
    """Replace flags with argument names in errors raised inside. Works as a context manager or decorator."""
    try:
        yield
    except GeartrainError as error:
        if not error.options:
            error.args = (cli_flags_to_python_names(str(error), bare_names=True),)
        raise


def cli_flags_to_python_names(text: str, *, bare_names: bool = False) -> str:
    """Rewrite the flags in a message as keyword arguments, unless a CLI command is running. Whole commands are kept.

    Args:
        bare_names: Write a flag without a value as `price`, as Python's errors do, instead of `price=...`.

    Example:
        >>> cli_flags_to_python_names("give --workers 8 --emit megatron, or change --price")
        'give workers=8, emit="megatron", or change price=...'
    """

    def rewrite(match: re.Match[str]) -> str:
        flag = match["flag"]
        value = match["value"]
        if flag is None:
            return match[0]
        if flag in _PYTHON_BY_SWITCH:
            return _PYTHON_BY_SWITCH[flag] + match[0].removeprefix(f"--{flag}")
        if value is None and bare_names:
            return _argument_name(flag)
        separator = "," if text.startswith(" --", match.end()) else ""
        return f"{_argument_name(flag)}={_python_value(value)}{separator}"

    return text if on_command_line() else _COMMAND_OR_FLAG.sub(rewrite, text)


def cli_options_to_python_arguments(options: str) -> str:
    """Rewrite shell words that consist only of flags and their values as keyword arguments, one per line.

    Other text, such as a whole command or a file, is kept, and so is all text while a CLI command runs.
    """
    if on_command_line() or not re.match(rf" *{_FLAG}", options):
        return options
    indent = options[: len(options) - len(options.lstrip())]
    arguments = [
        _PYTHON_BY_SWITCH.get(flag) or f"{_argument_name(flag)}={_python_value(value)}"
        for flag, value in re.findall(rf"{_FLAG}(?:\s+(?!--)(\S+))?", options.replace("\\\n", ""))
    ]
    return ",\n".join(indent + argument for argument in arguments)


def _argument_name(flag: str) -> str:
    return flag.replace("-", "_")


def _python_value(value: str | None) -> str:
    """Return a flag's value as a Python literal, or "..." if it is missing or a placeholder such as DIR."""
    if not value or re.fullmatch("[A-Z]+", value):
        return "..."
    if value.startswith(("'", '"')) or _NUMBER.fullmatch(value):
        return value
    items = value.removesuffix(",").split(",")
    return f"[{', '.join(items)}]" if all(map(_NUMBER.fullmatch, items)) else f'"{value}"'
