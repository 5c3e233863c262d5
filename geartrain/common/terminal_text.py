"""Fits messages into 80 columns, the same on a terminal and in a pipe."""

from __future__ import annotations

import re
import textwrap

TERMINAL_WIDTH = 80

_NO_BREAK_SPACE = "\N{NO-BREAK SPACE}"
_UNBREAKABLE_PHRASE = re.compile(
    r"`[^`]+`"  # inline code
    r"|\d (?:[kKMGTP]?(?:i?B|bit|FLOP)|[mun]?s)\b"  # a number and its unit
    r"|--[a-z-]+ (?=\d)"  # a flag and its number
)
_OPTIONAL_PLURAL = re.compile(r"(?<![\w.:])(\d[\d,]*)((?: [A-Za-z-]{3,}){1,2})\((e?s)\)")
_VERBATIM_LINE = re.compile(
    r"\s*(?:geartrain [a-z]+ (?:\S+ )?--|torchrun -|srun -|pip install |[A-Z_]+=\S+ geartrain "  # a shell command
    r'|File ".*", line \d+|\S+:\d+ in \S+: )'  # a place in the source
)
_CONTROL_CHAR_ESCAPES = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160)) if chr(code) not in "\n\t"}


def escape_control_characters(text: str) -> str:
    """Make control characters visible, so that names read from files cannot manipulate the terminal."""
    return text.translate(_CONTROL_CHAR_ESCAPES)


def expand_plural_markers(text: str) -> str:
    """Turn "1 worker(s)" into "1 worker", and "2 worker(s)" into "2 workers"."""
    return _OPTIONAL_PLURAL.sub(lambda match: match[1] + match[2] + ("" if match[1] == "1" else match[3]), text)


def wrap_text(text: str, prefix: str = "") -> str:
    """Wrap each line of `text` to 80 columns, with a hanging indent as wide as `prefix`, and resolve plurals.

    What a reader may copy is never broken, even if too long: commands, inline code, source lines and words like paths.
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
    if len(prefix + line) <= TERMINAL_WIDTH or _VERBATIM_LINE.match(line):
        return prefix + line
    indent = len(line) - len(line.lstrip())
    hanging = " " * min(len(prefix) + (indent + 2 if indent else 0), TERMINAL_WIDTH // 2)
    line = _UNBREAKABLE_PHRASE.sub(lambda phrase: phrase[0].replace(" ", _NO_BREAK_SPACE), line)
    # Not Rich, which folds or cuts a word that is longer than the line.
    wrapper = textwrap.TextWrapper(TERMINAL_WIDTH, prefix, hanging, break_long_words=False, break_on_hyphens=False)
    return wrapper.fill(line).replace(_NO_BREAK_SPACE, " ")
