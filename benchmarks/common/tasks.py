"""Tasks and clusters that several benchmarks use."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Any

import tomlkit
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.simulator.cluster import Cluster, Device, LinkSpec, NodeGroup, Star
from geartrain.simulator.cluster.files import parse_cluster
from geartrain.tasks.character_lm import CharacterLMTask
from geartrain.tasks.digits import Digits
from geartrain.tasks.models.gpt2 import GPT2Size, gpt2
from geartrain.tasks.models.resnet import resnet18

CORE = {
    "name": "core",
    "flops": {"fp32": "20 GFLOP/s"},
    "memory": "16 GiB",
    "memory_bandwidth": "10 GB/s",
    "source": "chosen",
}


def cpu_cluster(devices: int, bandwidth: str, latency: str, **more: Any) -> Cluster:
    """Return a cluster with fast intra-node links and one slow link per node."""
    topology = {
        "kind": "star",
        "link": {"bandwidth": bandwidth, "latency": latency},
        "intra_node": {"bandwidth": "100 Gbit/s", "latency": "5 us"},
    }
    nodes = [{"name": "machine", "count": 16, "devices_per_node": devices, "device": CORE}]
    metadata = {"name": "machines", "summary": "for this comparison", "source": "chosen"}
    return parse_cluster(tomlkit.dumps({**metadata, "nodes": nodes, "topology": topology, **more}))


def emulated_star(link: LinkSpec) -> Cluster:
    """Return sixteen nodes on one switch, for benchmarks that only communicate."""
    device = Device(name="any", flops={"fp32": 1e12}, memory=1 << 30, memory_bandwidth=1e11, source="chosen")
    return Cluster(name="star", source="chosen", nodes=(NodeGroup(count=16, device=device),), topology=Star(link=link))


@dataclass(frozen=True, kw_only=True)
class DigitsWithLR(Digits):
    """The digits task with a configurable learning rate."""

    lr: float = 0.05
    momentum: float = 0.9

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=self.lr, momentum=self.momentum)


class SmallCharacters(CharacterLMTask):
    """Next-byte prediction on source code, with a two-layer GPT-2 of hidden size 64."""

    def __init__(self, lr: float) -> None:
        super().__init__()
        self.lr = lr

    def split_points(self) -> tuple[str, ...]:
        return "embedding", "block0", "block1", "norm", "head"

    def build_model(self, seed: int) -> nn.Module:
        with fork_rng(seed):
            return gpt2(
                GPT2Size(
                    hidden_size=64,
                    num_layers=2,
                    num_heads=4,
                    vocab_size=256,
                    seq_len=64,
                    dropout=0.0,
                    tie_embeddings=False,
                )
            )

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=self.lr, betas=(0.9, 0.95), weight_decay=0.1, foreach=True)


@dataclass(frozen=True, kw_only=True)
class DigitsMLP(Digits):
    """An MLP on digits, trained by SGD without momentum.

    Args:
        hidden_size: width of the only hidden layer; 75 * hidden_size + 10 parameters.
        lr: learning rate.
    """

    lr: float = 0.1

    def build_model(self, seed: int) -> nn.Module:
        with fork_rng(seed):
            hidden = nn.Sequential(nn.Flatten(), nn.Linear(64, self.hidden_size), nn.ReLU())
            return nn.Sequential(hidden, nn.Linear(self.hidden_size, 10))

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=self.lr)

    def split_points(self) -> tuple[str, ...]:
        return "0", "1"


@dataclass(frozen=True)
class ResNet18(Task):
    """ResNet-18 on random 224x224 images, trained by SGD with momentum."""

    name = "resnet18"
    source = "random images"

    def build_model(self, seed: int) -> nn.Module:
        with fork_rng(seed):
            return resnet18()

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return F.cross_entropy(model(batch.inputs), batch.targets)

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        source = DataSource.from_tensors(*_random_images(2 * batch))
        return ShardedBatches(source, rank=rank, num_workers=num_workers, batch=batch, seed=seed)


@cache  # so that the memory benchmark can load them before it starts counting
def _random_images(count: int) -> tuple[Tensor, Tensor]:
    return torch.rand(count, 3, 224, 224), torch.randint(1000, (count,))


@dataclass(frozen=True)
class GPT2Small(Task):
    """GPT-2 small on random tokens, trained by AdamW."""

    seq_len: int = 128
    name = "gpt2"
    source = "random tokens"

    def build_model(self, seed: int) -> nn.Module:
        with fork_rng(seed):
            return gpt2(GPT2Size(hidden_size=768, num_layers=12, num_heads=12, seq_len=self.seq_len))

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=1e-4, foreach=True)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return F.cross_entropy(model(batch.inputs).flatten(0, 1), batch.targets.flatten())

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        tokens = torch.randint(50_257, (2 * batch, self.seq_len + 1))
        source = DataSource.from_tensors(tokens[:, :-1], tokens[:, 1:])
        return ShardedBatches(source, rank=rank, num_workers=num_workers, batch=batch, seed=seed)
