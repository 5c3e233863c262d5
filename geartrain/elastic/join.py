"""`join_job`, which makes the ranks of one launch a node of an elastic job. `Context` is in a layer below it."""

from __future__ import annotations

import os

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.os_features import require_posix
from geartrain.core.context import Context
from geartrain.runtime.real.context import RealContext

JOIN_VARIABLE = "GEARTRAIN_JOIN"
"""The environment variable that holds the invite to an elastic job, or its path."""

MAIN_VARIABLE = "GEARTRAIN_MAIN"
"""The environment variable that makes a launch the main node of its elastic job."""


def is_main_by_default() -> bool:
    """Return whether `MAIN_VARIABLE` is 1. Raises `ConfigurationError` if it is set to anything but 0 or 1."""
    value = os.environ.get(MAIN_VARIABLE, "")
    if value not in ("", "0", "1"):
        raise ConfigurationError(
            "{} must be 1 on the main node, and 0 or unset on others; got {!r}", MAIN_VARIABLE, value
        )
    return value == "1"


def join_job(
    ctx: Context, invite: str, timeout: float | None = None, *, is_main: bool = False, needs_final_model: bool = True
) -> None:
    """Set `ctx.elastic`. All workers call this at the same point, before they create their strategy.

    Args:
        ctx: This rank's context.
        invite: The invite to an elastic job, or its path.
        timeout: Seconds to wait for a main node, and after which a node without progress gives up.
        is_main: Whether this launch is the main node.
        needs_final_model: See `Member`.

    Raises:
        ConfigurationError: If the run is simulated, or the invite cannot be read.
    """
    if not isinstance(ctx, RealContext):
        raise ConfigurationError("{} requires a real run, but this one is simulated; leave it out", Option("join"))
    require_posix("a node of an elastic job")

    # Every script imports this module, but only elastic jobs need the protocol and the NATS client.
    from geartrain.elastic.node import connect_node
    from geartrain.runtime.launch.watchdog.deadline import DEFAULT_TIMEOUT

    ctx.elastic = connect_node(
        ctx, ctx.recorder, invite, timeout or DEFAULT_TIMEOUT, is_main=is_main, needs_final_model=needs_final_model
    )
