"""Lets `geartrain.init` find the context of a rank that is a thread of this process, as in a simulation."""

from __future__ import annotations

from collections.abc import Callable

from geartrain.core.context import Context

_lookup: Callable[[], Context | None] | None = None


def set_thread_rank_lookup(lookup: Callable[[], Context | None]) -> None:
    """Register the function that answers `thread_rank_context`. An engine calls this before it starts such ranks."""
    global _lookup
    _lookup = lookup


def thread_rank_context() -> Context | None:
    """Return the context of the rank that the calling thread belongs to, or None if it is an ordinary thread."""
    if _lookup is None:
        return None
    return _lookup()
