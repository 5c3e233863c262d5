"""The loss and metrics of the built-in tasks, whose batches are `(inputs, labels)`."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn
from torch.nn import functional as F


def classification_loss(model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
    """Return the mean cross entropy of logits `(..., classes)` and labels `(...)`."""
    inputs, labels = batch
    return F.cross_entropy(model(inputs).flatten(0, -2), labels.flatten())


def classification_metrics(model: nn.Module, batch: Sequence[Tensor]) -> dict[str, float]:
    """Return the accuracy and the mean cross entropy."""
    logits = model(batch[0]).flatten(0, -2)
    labels = batch[1].flatten()
    correct = int((logits.argmax(1) == labels).sum())
    return {"accuracy": correct / len(labels), "loss": F.cross_entropy(logits, labels).item()}
