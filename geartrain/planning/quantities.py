"""Counts, amounts of money and deadlines as users write them."""

from __future__ import annotations

import re

from geartrain.common.errors import ConfigurationError, UnitError
from geartrain.common.options import Option

_NUMBER = r"(?:\d+(?:\.\d*)?|\.\d+)(?:e[+-]?\d{1,2})?"
_GROUPED_DIGITS = r"[1-9]\d{0,2}(,\d{3})+(\.\d*)?"  # "1,5M" may have a decimal comma
_FACTOR_BY_SUFFIX = {"": 1, "k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12}
_MAX_AMOUNT = 1e18

_SLURM_TIME = r"(?:(\d+)-)?(\d+):(\d\d):(\d\d)"  # "1:30" may mean hours or minutes
_SECONDS_BY_UNIT = {
    "w|weeks?": 604_800,
    "d|days?": 86_400,
    "h|hrs?|hours?": 3600,
    "m|mins?|minutes?": 60,
    "s|secs?|seconds?": 1,
}


def parse_count(option: str, value: float | str) -> float:
    """Parse a number of tokens or examples such as 2e9, "50k" or "1.5T". Raises `ConfigurationError` if invalid."""
    count = _parse_amount(str(value))
    if count is None or count < 1:
        raise ConfigurationError(
            "{} is not a number of {}; write it like 50k, 100M or 1.5T", Option(option, value), option
        )
    return count


def parse_dollars(value: float | str) -> float | None:
    """Return a positive amount such as 2.5, "$1,000" or "5k" as a number, or None if it is none."""
    return _parse_amount(str(value).lower().removeprefix("$").removesuffix("usd"))


def _parse_amount(text: str) -> float | None:
    text = text.strip().lower().replace("_", "")
    if re.fullmatch(_GROUPED_DIGITS, text):
        text = text.replace(",", "")
    match = re.fullmatch(f"({_NUMBER}) ?([kmbt]?)", text)
    if match is None:
        return None
    amount = float(match[1]) * _FACTOR_BY_SUFFIX[match[2]]
    return amount if 0 < amount <= _MAX_AMOUNT else None


def parse_deadline(text: str) -> float:
    """Return the seconds of "1h30m", "2 hours" or Slurm's "1-12:00:00". Raises `UnitError` if invalid."""
    rest = text.strip().lower()
    if slurm := re.fullmatch(_SLURM_TIME, rest):
        rest = "{}d{}h{}m{}s".format(*slurm.groups("0"))
    seconds = 0.0
    for unit, size in _SECONDS_BY_UNIT.items():
        if part := re.match(f"({_NUMBER}) *(?:{unit})(?![a-z]) *", rest):
            seconds += float(part[1]) * size
            rest = rest[part.end() :]
    if rest:
        raise UnitError("{} is not a time; write it like 90min, 1h30m or 7d", Option("max_time", text))
    return seconds
