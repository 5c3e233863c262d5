"""Formats what `auto` has chosen."""

from __future__ import annotations

from collections.abc import Mapping

from geartrain.common.terminal_text import wrap_text


def format_choice(lines: Mapping[str, str]) -> str:
    """Return the lines of `Resolution.choice` as they are printed before training."""
    reasons = [wrap_text(text, f"{label:<9} ") for label, text in lines.items() if label != "Chose"]
    headline = wrap_text(f"Chose {lines['Chose']}.")
    return "\n".join([headline, "", *reasons]) if reasons else headline
