"""A task that trains in milliseconds."""

import torch
from torch.utils.data import TensorDataset

import geartrain as gt


def small_task(**arguments):
    defaults = {
        "model": lambda: torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(4, 1)),
        "train_data": TensorDataset(torch.linspace(0, 1, 512).view(128, 4)),
        "loss": lambda model, batch: model(batch[0]).square().mean(),
        "optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
    }
    return gt.Task(**(defaults | arguments))
