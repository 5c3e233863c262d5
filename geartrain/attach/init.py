"""Implements `geartrain.init`, which gives a user's script its `Context`."""

from __future__ import annotations

import os

from geartrain.core.context import Context
from geartrain.core.elastic import ElasticNode
from geartrain.elastic.join import JOIN_VARIABLE, join_job
from geartrain.runtime.real.script_context import script_context
from geartrain.runtime.thread_ranks import thread_rank_context

_invite: str | None = None


def init(*, join: str | os.PathLike[str] | None = None) -> Context:
    """Initialize distributed training in your own script and return this rank's `Context`.

    Under torchrun, srun, mpirun, Ray Train or a PyTorchJob, the context covers all launched processes
    and uses the backend of the default process group. If the script has not created that group, it is created here:
    with NCCL if each rank has its own CUDA device, otherwise with Gloo. A line on stderr reports the detected setup.
    On the simulated engine, this returns the simulated rank's context. Without a launcher, the world size is 1.

    All ranks must call this at the same point, because it creates a process group. Later calls return the same context
    until the default group changes.

    Args:
        join: The invite from `geartrain serve`, or its path; by default, `GEARTRAIN_JOIN`. This launch is then one node
            of an elastic job. The context covers only this node, and an attached strategy exchanges with all nodes.

    Example:
        ctx = geartrain.init()
        print(ctx.rank, ctx.num_workers, ctx.device)
    """
    global _invite
    ctx = thread_rank_context() or script_context()
    invite = _default_invite() if join is None else os.fspath(join)
    if invite is not None and ctx.elastic is None:
        join_job(ctx, invite)
        _invite = invite  # also for a new context, after a library has replaced the default group
    return ctx


def script_node() -> ElasticNode | None:
    """Return this script's node if it is part of an elastic job. If it is not, this initializes nothing."""
    return None if _default_invite() is None else init().elastic


def _default_invite() -> str | None:
    if thread_rank_context() is not None:  # a simulation never joins the job that the environment names
        return None
    return _invite or os.environ.get(JOIN_VARIABLE) or None
