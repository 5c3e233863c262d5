"""Implements `geartrain.init`, which gives a user's script its `Context`."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.core.context import Context
from geartrain.elastic.join import JOIN_VARIABLE, is_main_by_default, join_job
from geartrain.pool.environment import END_FILE_VARIABLE, is_started_by_pool
from geartrain.runtime.real.script_context import script_context
from geartrain.runtime.thread_ranks import thread_rank_context

if TYPE_CHECKING:
    from geartrain.core.elastic import ElasticNode

_invite: str | None = None
_is_main = False


def init(*, join: str | os.PathLike[str] | None = None, main: bool | None = None) -> Context:
    """Initialize distributed training in your own script and return this rank's `Context`.

    Under torchrun, srun, mpirun, Ray Train or a PyTorchJob, the context covers all launched processes
    and uses the backend of the default process group. If the script has not created that group, it is created here:
    with NCCL if each rank has its own CUDA device, otherwise with Gloo. A line on stderr reports the detected setup.
    On the simulated engine, this returns the simulated rank's context. Without a launcher, the world size is 1.

    All ranks must call this at the same point, because it creates a process group. Later calls return the same context
    until the default group changes.

    Args:
        join: The invite from `geartrain invite`, or its path; by default, `GEARTRAIN_JOIN`. This launch is then a node
            of an elastic job. The context covers only this node, and an attached strategy exchanges with all nodes.
        main: Whether this launch is the main node of that job; by default, whether `GEARTRAIN_MAIN` is 1. The main node
            decides the job's batch size and length, and writes its outputs. A job needs exactly one.

    Example:
        ctx = geartrain.init()
        print(ctx.rank, ctx.num_workers, ctx.device)
    """
    global _invite, _is_main
    ctx = thread_rank_context() or script_context()
    invite = _default_invite() if join is None else os.fspath(join)
    if invite is None and ctx.elastic is not None and is_started_by_pool():
        _drop_unused_node(ctx)
    if main and invite is None:
        raise ConfigurationError("{} applies only to {}", Option("main", True), Option("join"))
    if invite is not None and ctx.elastic is None:
        if main is None:
            main = _is_main if join is None and _invite is not None else is_main_by_default()
        join_job(ctx, invite, is_main=main, needs_final_model=not is_started_by_pool())
        # Also for a new context, after a library has replaced the default group.
        _invite = invite
        _is_main = main
    return ctx


def _drop_unused_node(ctx: Context) -> None:
    """The script may have become a node before it turned out that it must train alone."""
    from geartrain.attach.pool_script import is_left_alone

    if ctx.elastic is not None and is_left_alone():
        ctx.elastic.close()
        ctx.elastic = None


def script_node() -> ElasticNode | None:
    """Return this script's node if it is part of an elastic job. If it is not, this initializes nothing."""
    return None if _default_invite() is None else init().elastic


def _default_invite() -> str | None:
    if thread_rank_context() is not None:  # a simulation never joins the job that the environment names
        return None
    if os.environ.get(END_FILE_VARIABLE):
        from geartrain.attach.pool_script import has_open_job

        if not has_open_job():
            return None
    return _invite or os.environ.get(JOIN_VARIABLE) or None
