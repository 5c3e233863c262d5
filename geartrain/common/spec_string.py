"""`key=value,key=value`: how settings stand behind the name of a strategy, task, workload or price model.

split_pairs("servers=4,placement=own", ...)  ->  {"servers": "4", "placement": "own"}
whole_number("4")  ->  4        number("0.5")  ->  0.5        ValueError for what is none, or is beyond all bounds
"""

from __future__ import annotations

import math

from geartrain.common.errors import ConfigurationError

LARGEST = 1e30
"""Of a setting that is a number: beyond it, what is computed from it would overflow."""


def split_pairs(text: str, given: str, error: type[ConfigurationError]) -> dict[str, str]:
    """The settings in a text; `error` where a piece is no `key=value` or a key comes twice.

    Args:
        text: between the name's colon and the end; may be empty.
        given: all that the user wrote, for messages.
    """
    pairs: dict[str, str] = {}
    for piece in text.split(",") if text.strip() else []:
        key, equals, value = (part.strip() for part in piece.partition("="))
        if not (key and equals and value):
            raise error(f"{piece.strip()!r} in {given!r} is not an option; write key=value")
        if key in pairs:
            raise error(f"{key!r} is given twice in {given!r}; leave one of them")
        pairs[key] = value
    return pairs


def whole_number(text: str) -> int:
    """A whole number of at most 18 digits, as people write them."""
    if len(text.strip()) > 19:
        raise ValueError(f"{text[:20]!r}... is too long for a number")
    return int(text)


def number(text: str) -> float:
    """A finite number that can be computed with."""
    value = float(text)
    if not (math.isfinite(value) and abs(value) <= LARGEST):
        raise ValueError(f"{text!r} is out of the range of numbers")
    return value
