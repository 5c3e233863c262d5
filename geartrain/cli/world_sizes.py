"""Parses the value of `--workers`, and other lists of integers."""

from __future__ import annotations

from geartrain.common.errors import ConfigurationError
from geartrain.common.option_strings import parse_int
from geartrain.common.options import Option
from geartrain.common.resource_limits import MAX_RANKS, check_int_range


def parse_int_list(name: str, text: str, example: str) -> list[int]:
    """Parse comma-separated integers, or raise a `ConfigurationError` that shows option `name` with `example`."""
    try:
        return [parse_int(part) for part in text.split(",")]
    except ValueError:
        raise ConfigurationError(
            "{} is not a list of integers; write it like {}", Option(name, text), Option(name, example)
        ) from None


def parse_batch_sizes(text: str) -> list[int]:
    """Parse batch sizes such as "64,128"."""
    return parse_int_list("batch", text, "64,128")


def parse_worker_counts(text: str) -> list[int]:
    """Parse worker counts such as "2,4,8", keeping their order and dropping duplicates."""
    counts = parse_int_list("workers", text, "2,4,8")
    if min(counts) < 1:
        raise ConfigurationError("{}: a run needs at least 1 worker", Option("workers", text))
    check_int_range(Option("workers"), max(counts), maximum=MAX_RANKS)
    return list(dict.fromkeys(counts))
