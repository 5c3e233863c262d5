"""The model-contrastive loss that keeps a worker's sub-model close to the averaged one.

Source: Li, He, Song: Model-Contrastive Federated Learning (2021, arXiv 2103.16257).
"""

from __future__ import annotations

import copy
from contextlib import ExitStack
from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.core.strategy_api import Batch, Stateful, StrategyError, Task
from geartrain.core.task.loss import BatchLoss
from geartrain.core.task.rng import fork_rng


class ModelContrastiveLoss(Stateful):
    """Pulls a model's final hidden features toward those of one frozen copy, and away from those of another.

    Attributes:
        positive: The copy with the weights after the last average across workers.
        negative: The copy with this worker's own weights before that average.
    """

    saved = ("positive", "negative")

    def __init__(self, task: Task, model: nn.Module, weight: float, temperature: float) -> None:
        self._task = task
        self._model = model
        self._weight = weight
        self._temperature = temperature
        self.positive = copy.deepcopy(model)
        self.negative = copy.deepcopy(model)

    def compute_losses(self, batch: Batch) -> tuple[BatchLoss, BatchLoss]:
        """Return the task's loss on `batch`, without and with the weighted contrastive term."""
        # All three models get the same dropout masks, since the random state is restored after each frozen one.
        with torch.no_grad(), fork_rng():
            _, positive_features = loss_and_final_features(self._task, self.positive, batch.map(torch.clone))
        with torch.no_grad(), fork_rng():
            _, negative_features = loss_and_final_features(self._task, self.negative, batch.map(torch.clone))
        loss, features = loss_and_final_features(self._task, self._model, batch)

        positive = F.cosine_similarity(features, positive_features, dim=-1)
        negative = F.cosine_similarity(features, negative_features, dim=-1)
        # MOON's cross-entropy over two classes: -log(exp(p) / (exp(p) + exp(n))) = softplus(n - p).
        term = F.softplus((negative - positive) / self._temperature).mean()
        return loss, replace(loss, mean=loss.mean + self._weight * term)


def loss_and_final_features(task: Task, model: nn.Module, batch: Batch) -> tuple[BatchLoss, Tensor]:
    """Return the loss and the input of the last linear or convolution layer, shaped `(..., features)`."""
    last_input: Tensor | None = None

    def record(module: nn.Module, args: tuple[Tensor, ...]) -> None:
        nonlocal last_input
        last_input = args[0]
        if not isinstance(module, nn.Linear):
            last_input = last_input.movedim(1, -1)  # a convolution has its channels in dim 1

    with ExitStack() as hooks:
        for module in model.modules():
            if isinstance(module, nn.Linear | nn.Conv1d | nn.Conv2d | nn.Conv3d):
                hooks.enter_context(module.register_forward_pre_hook(record))
        loss = task.compute_loss(model, batch)
    if last_input is None:
        raise StrategyError("the contrastive term needs a linear or convolution layer; give contrastive_weight=0.0")
    return loss, last_input
