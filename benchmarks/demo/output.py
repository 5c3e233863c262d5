"""The demo's own lines in the terminal."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence

from geartrain.common.terminal_text import TERMINAL_WIDTH, escape_control_characters, wrap_text


def say(text: str) -> None:
    print(wrap_text(escape_control_characters(text.rstrip())), flush=True)


def say_command(words: Sequence[str]) -> None:
    lines = textwrap.wrap(f"$ {' '.join(words)}", TERMINAL_WIDTH - 2, subsequent_indent="    ", break_on_hyphens=False)
    print("\n" + " \\\n".join(lines), flush=True)


def say_heading(heading: str) -> None:
    print(f"\n{heading}\n{'=' * TERMINAL_WIDTH}", flush=True)
