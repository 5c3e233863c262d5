"""A small classification task whose parts tests can replace."""

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import geartrain as gt

INPUTS = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS.sum(1) > 0).long()


def network(*middle):
    return nn.Sequential(nn.Linear(4, 8), *middle, nn.Tanh(), nn.Linear(8, 2))


def cross_entropy(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.5)


def make_task(**changes):
    data = TensorDataset(INPUTS, LABELS)
    return gt.Task(**{"model": network, "train_data": data, "loss": cross_entropy, "optimizer": sgd, **changes})


def compare(task, **changes):
    options = {"strategies": "ddp", "workers": 2, "batch": 8, "steps": 4, "cluster": "ethernet-10g", "jobs": 1}
    comparison = gt.compare(task=task, progress=False, **{**options, **changes})
    for result in comparison.results:
        assert not result.error, f"{result.setup.description}: {result.error}"
    return comparison
