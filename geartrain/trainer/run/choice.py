"""Formats what `auto` has chosen."""

from __future__ import annotations

from collections.abc import Mapping

from geartrain.common.terminal_text import wrap_text


def format_choice(lines: Mapping[str, str]) -> str:
    """Return the lines of `Resolution.choice` as they are printed before training."""
    reasons = {label: text for label, text in lines.items() if label != "Chose"}
    return format_decision(f"Chose {lines['Chose']}.", reasons)


def format_decision(sentence: str, lines: Mapping[str, str]) -> str:
    """Return `sentence`, followed by the labeled `lines`."""
    reasons = [wrap_text(text, f"{label:<9} ") for label, text in lines.items()]
    headline = wrap_text(sentence)
    return "\n".join([headline, "", *reasons]) if reasons else headline
