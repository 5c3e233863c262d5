"""Large numbers and amounts of money as users write them."""

from __future__ import annotations

import re

NUMBER_PATTERN = r"(?:\d+(?:\.\d*)?|\.\d+)(?:e[+-]?\d{1,2})?"
_GROUPED_DIGITS = r"[1-9]\d{0,2}(,\d{3})+(\.\d*)?"  # "1,5M" may have a decimal comma
_FACTOR_BY_SUFFIX = {"": 1, "k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12}
_MAX_AMOUNT = 1e18


def parse_dollars(value: float | str) -> float | None:
    """Return a positive amount such as 2.5, "$1,000" or "5k" as a number, or None if it is none."""
    return parse_amount(str(value).lower().removeprefix("$").removesuffix("usd"))


def parse_amount(text: str) -> float | None:
    """Return a positive number such as "2e9", "1,000" or "50k", or None if the text is none."""
    text = text.strip().lower().replace("_", "")
    if re.fullmatch(_GROUPED_DIGITS, text):
        text = text.replace(",", "")
    match = re.fullmatch(f"({NUMBER_PATTERN}) ?([kmbt]?)", text)
    if match is None:
        return None
    amount = float(match[1]) * _FACTOR_BY_SUFFIX[match[2]]
    return amount if 0 < amount <= _MAX_AMOUNT else None
