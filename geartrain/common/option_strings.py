"""Parses the `key=value,key=value` options after the name of a strategy, task, workload or compute model."""

from __future__ import annotations

import math

from geartrain.common.errors import ConfigurationError

MAX_FLOAT_OPTION = 1e30
"""Upper limit for numeric options. Calculations with larger values would overflow."""


def parse_key_values(text: str, full_spec: str, error: type[ConfigurationError]) -> dict[str, str]:
    """Parse `key=value,...` into a dict of strings. Raises `error` for a malformed item or duplicate key.

    Args:
        text: The part after the name and colon. May be empty.
        full_spec: The user's entire string, for error messages.
    """
    pairs: dict[str, str] = {}
    for item in text.split(",") if text.strip() else []:
        key, equals, value = (part.strip() for part in item.partition("="))
        if not (key and equals and value):
            raise error(f"{item.strip()!r} in {full_spec!r} is not a valid option; expected key=value")
        if key in pairs:
            raise error(f"{key!r} is given twice in {full_spec!r}; remove one of them")
        pairs[key] = value
    return pairs


def parse_int(text: str) -> int:
    """Parse an integer of at most 19 characters. Raises `ValueError` otherwise."""
    if len(text.strip()) > 19:
        raise ValueError(f"{text[:20]!r}... is too long for a number")
    return int(text)


def parse_float(text: str) -> float:
    """Parse a finite float of magnitude at most `MAX_FLOAT_OPTION`. Raises `ValueError` otherwise."""
    value = float(text)
    if not (math.isfinite(value) and abs(value) <= MAX_FLOAT_OPTION):
        raise ValueError(f"{text!r} is out of the floating-point range")
    return value
