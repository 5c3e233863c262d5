"""Decides which ranks the collectives in a task's loss reach, such as the all-gather of a contrastive loss.

In a training step, these are the ranks that compute the loss of the other shards of the batch. Everywhere else, as in
an evaluation, a trial or a trace, a rank may be the only one that runs the loss, so it sees no process group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch.distributed as dist
from torch import nn

from geartrain.common.torch_compat.rank_view import GroupView
from geartrain.perf.capture.memory_tracker import tensors_in
from geartrain.training.task.batch import Batch

_LOSS_GROUP: ContextVar[dist.ProcessGroup | None] = ContextVar("loss_group", default=None)


@contextmanager
def loss_group(group: dist.ProcessGroup | None) -> Iterator[None]:
    """Declare that the ranks of `group` compute the losses of this block together. With None, each is alone."""
    token = _LOSS_GROUP.set(group)
    try:
        yield
    finally:
        _LOSS_GROUP.reset(token)


def call_in_loss_group(loss: Callable[[nn.Module, Batch], Any], model: nn.Module, batch: Batch) -> Any:
    """Return `loss(model, batch)`, with the current `loss_group` as the default group in forward and backward."""
    group = _LOSS_GROUP.get()
    if group is not None and group is dist.group.WORLD:
        return loss(model, batch)
    view = GroupView(group=group)
    with view.applied():
        output = loss(model, batch)
    if view.group_was_used:
        for tensor in tensors_in(output):
            view.extend_to_backward(tensor)
    return output
