"""The job of the first author's script, PS_Dist1.py. Every worker process imports this file, so keep it light."""

from itertools import pairwise

import torch
from torch import nn
from torch.utils.data import TensorDataset

from geartrain.core.task.definition import Task
from geartrain.tasks.classification_losses import classification_loss

LAYER_WIDTHS = (784, 512, 256, 128, 64, 10)
LOCAL_BATCH = 100
LEARNING_RATE = 0.0014


def _mlp() -> nn.Module:
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise(LAYER_WIDTHS):
        layers += [nn.Linear(inputs, outputs), nn.Sigmoid()]
    return nn.Sequential(*layers[:-1])


def mlp_task() -> Task:
    """Return the authors' model with blank images of MNIST's size, whose values do not change a step's time."""
    return Task(
        name="mlp",
        model=_mlp,
        train_data=lambda: TensorDataset(torch.zeros(2400, LAYER_WIDTHS[0]), torch.arange(2400) % 10),
        loss=classification_loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=LEARNING_RATE),
    )
