"""The small image classifiers that recipes train on Fashion-MNIST."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR, LRScheduler
from torch.utils.data import Dataset, TensorDataset

from geartrain.core.task.definition import Task
from geartrain.tasks.classification_losses import classification_loss, classification_metrics
from geartrain.tasks.fashion_mnist import FashionMNIST, load_split
from geartrain.tasks.scheduled_task import ScheduledTask

MNIST_EPOCH = 60_000
"""The number of training images of MNIST, and of Fashion-MNIST."""


@dataclass(frozen=True)
class ImageClassifier:
    """A network for images of 28x28 in ten classes. Without `channels`, it is a multilayer perceptron.

    Attributes:
        hidden: The width of each hidden linear layer.
        channels, padding: Of the 5x5 convolutions before these layers. A pooling follows each, as in LeNet.
    """

    hidden: tuple[int, ...]
    channels: tuple[int, ...] = ()
    padding: int = 0

    def __call__(self) -> nn.Module:
        layers: list[nn.Module] = []
        inputs = 1
        size = 28
        for width in self.channels:
            layers += [nn.Conv2d(inputs, width, 5, padding=self.padding), nn.ReLU(), nn.MaxPool2d(2)]
            inputs = width
            size = (size + 2 * self.padding - 4) // 2
        layers.append(nn.Flatten())
        inputs *= size**2
        for width in self.hidden:
            layers += [nn.Linear(inputs, width), nn.ReLU()]
            inputs = width
        return nn.Sequential(*layers, nn.Linear(inputs, 10))


@dataclass(frozen=True)
class Decay:
    """A factor on the learning rate that falls from 1 to `final`. All times are shares of the schedule.

    Attributes:
        milestones: When it falls, by equal factors. Without any, it falls exponentially.
        warmup, warmup_factor: In this first part, a further factor rises linearly from `warmup_factor` to 1.
    """

    final: float
    milestones: tuple[float, ...] = ()
    warmup: float = 0.0
    warmup_factor: float = 1.0

    def __call__(self, progress: float) -> float:
        exponent = min(1.0, progress)
        if self.milestones:
            exponent = sum(progress >= milestone for milestone in self.milestones) / len(self.milestones)
        factor: float = self.final**exponent
        if progress < self.warmup:
            factor *= self.warmup_factor + (1 - self.warmup_factor) * progress / self.warmup
        return factor


CONSTANT = Decay(1.0)


@dataclass(frozen=True, kw_only=True)
class ImageTask(ScheduledTask):
    """Classify images by SGD. The `repr` identifies saved runs, so `network` and `schedule` should be dataclasses.

    Args:
        schedule: Maps the finished share of `decay_steps` to a factor on `lr`. Default: that of `ScheduledTask`.
        train_samples, test_samples: Use only this many of the training images, and of the test images.
    """

    name = "images"
    default_decay_steps = FashionMNIST.default_decay_steps
    num_clients: ClassVar[int | None] = None

    network: Callable[[], nn.Module] = ImageClassifier((64,))
    lr: float = 0.1
    momentum: float = 0.0
    weight_decay: float = 0.0
    schedule: Callable[[float], float] | None = None
    train_samples: int | None = None
    test_samples: int | None = None

    def __post_init__(self) -> None:
        Task.__init__(
            self,
            model=self.network,
            train_data=lambda: self.load_images("train"),
            eval_data=lambda: self.load_images("t10k"),
            eval_batch_size=1000,
            clients=self.num_clients,
            loss=classification_loss,
            metrics=classification_metrics,
            optimizer=lambda model: torch.optim.SGD(
                model.parameters(), lr=self.lr, momentum=self.momentum, weight_decay=self.weight_decay
            ),
        )

    def load_images(self, split: str) -> Dataset[tuple[Tensor, ...]]:
        """Return the normalized images and the labels of "train" or "t10k"."""
        count = self.train_samples if split == "train" else self.test_samples
        return TensorDataset(*(tensor[:count] for tensor in load_split(split)))

    def build_scheduler(self, optimizer: torch.optim.Optimizer) -> LRScheduler:
        schedule = self.schedule
        if schedule is None:
            return super().build_scheduler(optimizer)
        return LambdaLR(optimizer, lambda step: schedule(step / self.schedule_steps()))

    def warnings_for_steps(self, steps: int) -> list[str]:
        return super().warnings_for_steps(steps) if self.schedule is None else []
