"""A small classifier in plain PyTorch. `python job.py STEPS` trains it, without importing geartrain."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

BATCH = 32


def make_data(num_samples: int = 4096) -> TensorDataset:
    inputs = torch.randn(num_samples, 48, generator=torch.Generator().manual_seed(num_samples))
    return TensorDataset(inputs, inputs[:, :6].argmax(1))


def make_model(depth: int = 2) -> nn.Module:
    blocks = [nn.Sequential(nn.Linear(48, 48), nn.LayerNorm(48), nn.GELU()) for _ in range(depth)]
    return nn.Sequential(*blocks, nn.Linear(48, 6))


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=2e-3)


def compute_loss(model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def make_loader(steps: int) -> DataLoader:
    return DataLoader(make_data(steps * BATCH), BATCH, shuffle=True)


def run_loop(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[Sequence[Tensor]]) -> None:
    for batch in batches:
        optimizer.zero_grad()
        compute_loss(model, batch).backward()
        optimizer.step()


def plain_loop(steps: int, depth: int = 2) -> None:
    model = make_model(depth)
    run_loop(model, make_optimizer(model), make_loader(steps))


if __name__ == "__main__":
    plain_loop(int(sys.argv[1]))
