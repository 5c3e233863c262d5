"""Implements `geartrain.init`, which gives a user's script its `Context`."""

from __future__ import annotations

from geartrain.runtime.real.script_context import script_context
from geartrain.runtime.thread_ranks import thread_rank_context
from geartrain.training.core.context import Context
from geartrain.training.core.quorum import Quorum

_lighthouse: str | None = None


def init(*, lighthouse: str | None = None) -> Context:
    """Initialize distributed training in your own script and return this rank's `Context`.

    Under torchrun, srun, mpirun, Ray Train or a PyTorchJob, the context covers all launched processes
    and uses the backend of the default process group. If the script has not created that group, it is created here:
    with NCCL if each rank has its own CUDA device, otherwise with Gloo. A line on stderr reports the detected setup.
    On the simulated engine, this returns the simulated rank's context. Without a launcher, the world size is 1.

    All ranks must call this at the same point, because it creates a process group. Later calls return the same context
    until the default group changes.

    Args:
        lighthouse: HOST:PORT of torchft's lighthouse. This launch is then one node of an elastic job.
            The context covers only this node, but an attached strategy communicates with all nodes.

    Example:
        ctx = geartrain.init()
        print(ctx.rank, ctx.num_workers, ctx.device)
    """
    global _lighthouse
    ctx = thread_rank_context() or script_context()
    lighthouse = lighthouse or _lighthouse  # also for a new context, after a library has replaced the default group
    if lighthouse is not None and ctx.quorum is None:
        ctx.join_quorum(lighthouse)
        _lighthouse = lighthouse
    return ctx


def script_quorum() -> Quorum | None:
    """Return the quorum that the script has joined with `init`. If it has not, this initializes nothing."""
    return None if _lighthouse is None else init().quorum
