"""Numbers of workers from the text behind `--ranks`."""

from __future__ import annotations

from geartrain.common.errors import ConfigurationError
from geartrain.common.resource_limits import MOST_RANKS, check_whole
from geartrain.common.spec_string import whole_number


def numbers(text: str) -> list[int]:
    """Numbers of workers from "2,4,8", the order kept."""
    try:
        found = [whole_number(part) for part in text.split(",")]
    except ValueError:
        raise ConfigurationError(f"--ranks {text!r} is not a list of integers; write it like --ranks 2,4,8") from None
    if min(found) < 1:
        raise ConfigurationError(f"--ranks {text!r}: a run needs at least 1 worker")
    check_whole("--ranks", max(found), most=MOST_RANKS)
    return list(dict.fromkeys(found))
