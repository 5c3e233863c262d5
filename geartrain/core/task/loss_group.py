"""Decides which ranks the collectives in a task's loss reach, such as the all-gather of a contrastive loss.

In a training step, these are the ranks that compute the loss of the other shards of the batch. Everywhere else, as in
an evaluation, a dry run or a trace, a rank may be the only one that runs the loss, so it sees no process group. If
workers may skip steps, the loss may ask for its rank, but must not communicate.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch.distributed as dist
from torch import nn

from geartrain.common.tensor_trees import tensors_in
from geartrain.common.torch_compat.rank_view import GroupView, RankView
from geartrain.core.task.batch import Batch

_LOSS_GROUP: ContextVar[dist.ProcessGroup | RankView | None] = ContextVar("loss_group", default=None)


def without_collectives(group: dist.ProcessGroup, reason: str) -> RankView:
    """Return what to give `loss_group` in place of a `group` whose ranks do not all compute every step."""
    refusal = (
        f"the loss communicates through torch.distributed, which would hang: {reason}, workers skip steps.\n"
        "  compute it from the worker's own batch, or let every worker train in every step"
    )
    return RankView(group.rank(), group.size(), refusal=refusal)


@contextmanager
def loss_group(group: dist.ProcessGroup | RankView | None) -> Iterator[None]:
    """Declare that the ranks of `group` compute the losses of this block together. With None, each is alone."""
    token = _LOSS_GROUP.set(group)
    try:
        yield
    finally:
        _LOSS_GROUP.reset(token)


def call_in_loss_group(loss: Callable[[nn.Module, Batch], Any], model: nn.Module, batch: Batch) -> Any:
    """Return `loss(model, batch)`, with the current `loss_group` as the default group in forward and backward."""
    group = _LOSS_GROUP.get()
    if isinstance(group, RankView):
        with group.applied():
            return loss(model, batch)
    if group is not None and group is dist.group.WORLD:
        return loss(model, batch)
    view = GroupView(group=group)
    with view.applied():
        output = loss(model, batch)
    if view.group_was_used:
        for tensor in tensors_in(output):
            view.extend_to_backward(tensor)
    return output
