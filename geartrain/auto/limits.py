"""Whether a model and its task allow look-ahead."""

from __future__ import annotations

from torch import nn

from geartrain.core.task.definition import Task
from geartrain.core.task.parameter_watch import renormalized_embeddings


def can_look_ahead(model: nn.Module, task: Task | None = None) -> bool:
    """Return whether training may compute its gradients at provisional weights. `model` needs no values."""
    if renormalized_embeddings(model):  # what a forward pass writes to provisional weights is lost
        return False
    if task is None:
        return True
    may_unfreeze = task.after_step is not None and not all(parameter.requires_grad for parameter in model.parameters())
    return not may_unfreeze and not task.sync_batch_norm
