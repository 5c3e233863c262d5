"""`join_job`, which makes the ranks of one launch a node of an elastic job."""

from __future__ import annotations

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.os_features import require_posix
from geartrain.core.context import Context
from geartrain.runtime.launch.watchdog.deadline import DEFAULT_TIMEOUT
from geartrain.runtime.real.context import RealContext

JOIN_VARIABLE = "GEARTRAIN_JOIN"
"""The environment variable that holds the invite to an elastic job, or its path."""


def join_job(ctx: Context, invite: str, timeout: float | None = None) -> None:
    """Set `ctx.elastic`. All workers call this at the same point, before they create their strategy.

    Args:
        ctx: This rank's context.
        invite: The invite to an elastic job, or its path.
        timeout: Seconds to wait for the server or the state, and after which a node without progress is given up.

    Raises:
        ConfigurationError: If the run is simulated, or the invite cannot be read.
    """
    if not isinstance(ctx, RealContext):
        raise ConfigurationError("{} requires a real run, but this one is simulated; leave it out", Option("join"))
    require_posix("a node of an elastic job")

    # Every script imports this module, but only elastic jobs need the protocol and the NATS client.
    from geartrain.elastic.node import connect_node

    ctx.elastic = connect_node(ctx, ctx.recorder, invite, timeout or DEFAULT_TIMEOUT)
