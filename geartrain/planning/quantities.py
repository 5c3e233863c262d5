"""Counts and deadlines as users write them."""

from __future__ import annotations

import re

from geartrain.common.errors import ConfigurationError, UnitError
from geartrain.common.options import Option
from geartrain.simulator.cluster.amounts import NUMBER_PATTERN, parse_amount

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
    count = parse_amount(str(value))
    if count is None or count < 1:
        raise ConfigurationError(
            "{} is not a number of {}; write it like 50k, 100M or 1.5T", Option(option, value), option
        )
    return count


def parse_deadline(text: str) -> float:
    """Return the seconds of "1h30m", "2 hours" or Slurm's "1-12:00:00". Raises `UnitError` if invalid."""
    rest = text.strip().lower()
    if slurm := re.fullmatch(_SLURM_TIME, rest):
        rest = "{}d{}h{}m{}s".format(*slurm.groups("0"))
    seconds = 0.0
    for unit, size in _SECONDS_BY_UNIT.items():
        if part := re.match(f"({NUMBER_PATTERN}) *(?:{unit})(?![a-z]) *", rest):
            seconds += float(part[1]) * size
            rest = rest[part.end() :]
    if rest:
        raise UnitError("{} is not a time; write it like 90min, 1h30m or 7d", Option("max_time", text))
    return seconds
