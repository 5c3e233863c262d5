"""Scripts of a user's own: the world of a rank."""

from __future__ import annotations

import sys

from geartrain.engines.real.script_context import script_context
from geartrain.training.core.context import Context


def init() -> Context:
    """The world of this rank, in a script of your own.

    Under torchrun, srun, mpirun, Ray Train or a PyTorchJob, and under `geartrain run`: the processes of the run, on the
    backend of the default process group. The group is made here if the script has not made it, with NCCL where each
    rank has a CUDA device of its own, else gloo; a line on standard error says what was found. Under
    `geartrain simulate`: the simulated rank. Without a launcher: a world of one.

    All ranks call it at the same point, for it makes a group; later calls give the same context, until the default
    group is another.

    Example:
        ctx = geartrain.init()
        print(ctx.rank, ctx.num_workers, ctx.device)
    """
    return _simulated_context() or script_context()


def _simulated_context() -> Context | None:
    if "geartrain.engines.simulated" not in sys.modules:  # a process that simulates has loaded it
        return None
    from geartrain.engines.simulated.core.scheduler import current_activity
    from geartrain.engines.simulated.script.context import rank_context

    activity = current_activity()
    if activity is not None:  # a rank of an engine, which has given it a context
        context: Context = activity.state.rank.context
        return context
    return rank_context()
