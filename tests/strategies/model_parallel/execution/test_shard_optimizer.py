"""Tests of optimizers that need whole tensors under sharded layouts."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt

DATA = torch.randn(2, 8, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 7, bias=False), nn.Tanh(), nn.Linear(7, 5, bias=False)).double()


def loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def muon(model):
    return torch.optim.Muon(model.parameters(), lr=0.05)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*no compute rate for bf16")  # the cluster has V100s
@pytest.mark.parametrize("strategy", ["fsdp", "zero1"])
def test_muon_on_uneven_shards_matches_plain_loop(strategy):
    plain = build()
    optimizer = muon(plain)
    for _ in range(4):
        optimizer.zero_grad()
        loss(plain, DATA).backward()
        optimizer.step()
    task = gt.Task(model=build, train_data=TensorDataset(*DATA), loss=loss, optimizer=muon)
    result = gt.train(task, strategy=strategy, workers=2, batch=8, steps=4, engine="simulated", cluster="ethernet-10g")
    torch.testing.assert_close(result.model.state_dict(), plain.state_dict())
