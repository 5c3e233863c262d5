"""Dedicated process groups for background tasks.

Collectives on one group are matched in the order in which they start. A background task therefore needs a group of its
own, or its operations would interleave with the training loop's differently on each rank.
"""

from __future__ import annotations

import torch.distributed as dist

from geartrain.core.context import Context


def new_worker_group(ctx: Context) -> dist.ProcessGroup:
    """Create a process group of all workers. All of them must call this at the same point."""
    group = ctx.group(range(ctx.num_workers))
    assert group is not None, "only workers call this"
    return group


def new_world_group(ctx: Context) -> dist.ProcessGroup:
    """Create a process group of all workers and services. All of them must call this at the same point."""
    group = ctx.group(range(ctx.world_size))
    assert group is not None, "every rank is in the group"
    return group
