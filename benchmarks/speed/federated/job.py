"""The model, the clients and the score that all tools share."""

import sys

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

PERIOD = 5
BATCH = 10
SAMPLES = PERIOD * BATCH  # of a client, so that a round is one epoch
LEARNING_RATE = 0.05
CENTERS = torch.randn(10, 784, generator=torch.Generator().manual_seed(0)) / 8


def read_sizes() -> tuple[int, int, int]:
    """Return the number of clients, of clients in a round, and of rounds."""
    clients, cohort, rounds = map(int, sys.argv[1:])
    return clients, cohort, rounds


def build_model() -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))


def client_data(client: int) -> TensorDataset:
    """Return noisy samples around the centers of ten classes, of which each client has its own mix."""
    generator = torch.Generator().manual_seed(2 + client)
    shares = torch.rand(10, generator=generator) ** 2
    labels = torch.multinomial(shares, SAMPLES, replacement=True, generator=generator)
    return TensorDataset(CENTERS[labels] + torch.randn(SAMPLES, 784, generator=generator), labels)


def loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    return F.cross_entropy(model(batch[0]), batch[1])


def print_accuracy(model: nn.Module) -> None:
    labels = torch.arange(2000) % 10
    inputs = CENTERS[labels] + torch.randn(2000, 784, generator=torch.Generator().manual_seed(1))
    print("final accuracy", (model(inputs).argmax(1) == labels).float().mean().item())
