"""Fits messages and shell commands into 80 columns, the same on a terminal and in a pipe."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable

TERMINAL_WIDTH = 80

_NO_BREAK_SPACE = "\N{NO-BREAK SPACE}"
_UNBREAKABLE_PHRASE = re.compile(
    r"`[^`]{1,64}`"  # inline code
    r"|\d (?:[kKMGTP]?(?:i?B|bit|FLOP)|[mun]?s)\b"  # a number and its unit
    r"|--[a-z-]+ (?=\d)"  # a flag and its number
)
_OPTIONAL_PLURAL = re.compile(r"(?<![\w.:])(\d[\d,]*)((?: [A-Za-z-]{3,}){1,2})\((e?s)\)")
_SHELL_COMMAND = re.compile(
    r"\s*(?:geartrain [a-z]+ (?:\S+ )?--|torchrun -|srun -|pip install |[A-Z_]+=\S+ geartrain )"
)
_SHELL_ARGUMENT = re.compile(r"""(?:--?[\w-]+ (?!-))?(?:"[^"]*"|'[^']*'|\S)+""")
_SOURCE_LINE = re.compile(r"( {1,20})(\S+:\d+ in \S+:) (.+)")
_TRACEBACK_LOCATION = re.compile(r'\s*File ".*", line \d+')
_CONTROL_CHAR_ESCAPES = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160)) if chr(code) not in "\n\t"}


def escape_control_characters(text: str) -> str:
    """Make control characters visible, so that names read from files cannot manipulate the terminal."""
    return text.translate(_CONTROL_CHAR_ESCAPES)


def expand_plural_markers(text: str) -> str:
    """Turn "1 worker(s)" into "1 worker", and "2 worker(s)" into "2 workers"."""
    return _OPTIONAL_PLURAL.sub(lambda match: match[1] + match[2] + ("" if match[1] == "1" else match[3]), text)


def wrap_text(text: str, prefix: str = "") -> str:
    """Wrap each line of `text` to 80 columns, with a hanging indent as wide as `prefix`, and resolve plurals.

    Shell commands are continued with backslashes. Paths and traceback locations are never broken, even if too long.
    """
    first, *others = expand_plural_markers(text).split("\n")
    lines = [_wrap_line(first, prefix), *(_wrap_line(line, " " * len(prefix)) for line in others)]
    return "\n".join(line.rstrip(" ") for line in lines)


def format_two_column_entry(name: str, text: str, name_width: int) -> str:
    """Format one entry of a two-column list. A name wider than `name_width` gets a line of its own."""
    if len(name) > name_width:
        return f"{name}\n{wrap_text(text, ' ' * (name_width + 2))}"
    return wrap_text(text, name.ljust(name_width + 2))


def _wrap_line(line: str, prefix: str) -> str:
    if len(prefix + line) <= TERMINAL_WIDTH or _TRACEBACK_LOCATION.match(line):
        return prefix + line
    if _SHELL_COMMAND.match(line) and not prefix.strip():
        return wrap_command(prefix + line)
    if source := _SOURCE_LINE.fullmatch(prefix + line):
        return f"{source[1]}{source[2]}\n{_wrap_line(source[3], source[1] + '  ')}"
    indent = len(line) - len(line.lstrip())
    hanging = " " * min(len(prefix) + (indent + 2 if indent else 0), TERMINAL_WIDTH // 2)
    room = TERMINAL_WIDTH - len(hanging)
    line = re.sub(
        rf"\S{{{room + 1},}}", lambda word: " ".join(_pack_into_lines(re.split("(?<=[,+])", word[0]), room)), line
    )
    line = _UNBREAKABLE_PHRASE.sub(lambda m: m[0].replace(" ", _NO_BREAK_SPACE) if len(m[0]) < room - 2 else m[0], line)
    wrapper = textwrap.TextWrapper(TERMINAL_WIDTH, prefix, hanging, break_long_words=False, break_on_hyphens=False)
    return wrapper.fill(line).replace(_NO_BREAK_SPACE, " ")


def wrap_command(command: str) -> str:
    """Break a one-line shell command with backslashes, so that it fits 80 columns and can still be pasted."""
    if len(command) <= TERMINAL_WIDTH:
        return command
    indent = command[: len(command) - len(command.lstrip())]
    room = TERMINAL_WIDTH - len(indent) - len("   \\")
    arguments: list[str] = []
    for argument in _SHELL_ARGUMENT.findall(command):
        if len(argument) > room and re.match(r"-[\w-]+ ", argument):  # a flag and its value need a line each
            arguments += argument.split(" ", 1)
        else:
            arguments.append(argument)
    lines = [line.rstrip() for line in _pack_into_lines((f"{argument} " for argument in arguments), room + 1)]
    # Outside single quotes, a word continues on the next line if that line is not indented.
    lines = [
        line if "'" in line else "\\\n".join(_pack_into_lines(re.split("(?<=[,+/])", line), room)) for line in lines
    ]
    return indent + f" \\\n{indent}  ".join(lines)


def wrap_table_cell(text: str, width: int) -> list[str]:
    """Split `text` into lines of at most `width` characters, preferably between words or a strategy's options."""
    lines = []
    for line in text.split("\n"):
        if len(line) <= width:
            lines.append(line)
            continue
        room = width - 1  # continuation lines are indented
        pieces = []
        for word in re.split(r"(?<=[,:+])(?=\S)|(?= )", line):
            parts = re.split("(?<=[=_/])", word) if len(word) > room else [word]
            for part in parts:
                pieces += [part[start : start + room] for start in range(0, len(part), room)]
        first, *others = _pack_into_lines(pieces, room)
        lines += [first, *(" " + other.lstrip() for other in others)]
    return lines


def _pack_into_lines(pieces: Iterable[str], width: int) -> list[str]:
    """Concatenate consecutive pieces into as few lines of `width` characters as possible, without splitting any."""
    lines = [""]
    for piece in pieces:
        if lines[-1] and len(lines[-1] + piece) > width:
            lines.append("")
        lines[-1] += piece
    return lines
