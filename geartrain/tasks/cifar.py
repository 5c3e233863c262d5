"""CIFAR-10: 60,000 small color images, a ResNet, SGD with momentum."""

from __future__ import annotations

import tarfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset

from geartrain.core.task.definition import Task
from geartrain.tasks.classification_losses import classification_loss, classification_metrics
from geartrain.tasks.downloads import download
from geartrain.tasks.models.resnet import resnet18, resnet50
from geartrain.tasks.scheduled_task import ScheduledTask

# Unlike the version for Python, the binary one needs no unpickling.
_URL = "https://www.cs.toronto.edu/~kriz/cifar-10-binary.tar.gz"
_CHECKSUM = "md5:c32a1d4ab5d03f1284b67883e8d87530"
_NUM_CLASSES = 10
_SIZE = 32
_PADDING = 4
_CHANNEL_MEANS = (125.3, 123.0, 113.9)
_CHANNEL_STDS = (63.0, 62.1, 66.7)


@dataclass(frozen=True, kw_only=True)
class CIFAR10(ScheduledTask):
    """Classify small color photographs, on a GPU.

    The data is 50,000 training and 10,000 test images of 32x32, in ten classes, and is downloaded once (170 MB).
    The optimizer is SGD with learning rate 0.1, momentum 0.9 and weight decay 5e-4, for a global batch of 128.

    Args:
        size: "small" is ResNet-18, and "large" ResNet-50.
        decay_steps: The step at which the learning rate reaches zero. Default: 39,000, which is 100 epochs.
        partition: "iid", or a non-IID split among the clients: "sorted" by label, or like "dirichlet-0.5".
        clients: The number of clients, which own the data. 0: one for each worker.
    """

    name = "cifar10"
    source = "Krizhevsky 2009, Learning Multiple Layers of Features from Tiny Images"
    default_decay_steps: ClassVar[Mapping[str, int]] = {"small": 39_000, "large": 39_000}

    partition: str = "iid"
    clients: int = 0

    def __post_init__(self) -> None:
        self._check_options()
        Task.__init__(
            self,
            model=lambda: cifar_resnet(self.size),
            train_data=lambda: CIFARImages(train=True),
            partition=self.partition,
            clients=self.clients or None,
            eval_data=lambda: CIFARImages(train=False),
            eval_batch_size=500,
            loss=classification_loss,
            metrics=classification_metrics,
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=5e-4),
        )


class CIFARImages(Dataset[tuple[Tensor, Tensor]]):
    """Normalized float32 images of shape `(3, 32, 32)`, and their int64 labels.

    Training images are shifted by up to four pixels and mirrored at random, as by He and others (arXiv 1512.03385).
    """

    def __init__(self, *, train: bool) -> None:
        records = torch.from_numpy(_read_records("data_batch_*.bin" if train else "test_batch.bin"))
        self._train = train
        self.targets = records[:, 0].long()
        self._pixels = records[:, 1:].reshape(-1, 3, _SIZE, _SIZE)
        self._mean = torch.tensor(_CHANNEL_MEANS).view(3, 1, 1)
        self._std = torch.tensor(_CHANNEL_STDS).view(3, 1, 1)

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        image = (self._pixels[index] - self._mean) / self._std
        if self._train:
            top, left = torch.randint(2 * _PADDING + 1, (2,)).tolist()
            image = F.pad(image, [_PADDING] * 4)[:, top : top + _SIZE, left : left + _SIZE]
            if torch.rand(()) < 0.5:
                image = image.flip(-1)
        return image, self.targets[index]


def cifar_resnet(size: str = "small") -> nn.Module:
    """Return ResNet-18, or ResNet-50 if `size` is "large", with a 3x3 first convolution and no pooling after it."""
    model = resnet18(_NUM_CLASSES) if size == "small" else resnet50(_NUM_CLASSES)
    model.conv1 = nn.Conv2d(3, 64, 3, padding=1, bias=False)
    model.pool = nn.Identity()
    return model


def _read_records(pattern: str) -> np.ndarray:
    """Return a row of bytes for each image in the matching files: its label, and its red, green and blue planes."""
    files = {}
    with tarfile.open(download(_URL, _CHECKSUM)) as archive:
        for member in archive:
            file = archive.extractfile(member)
            if file is not None and PurePosixPath(member.name).match(pattern):
                files[member.name] = np.frombuffer(file.read(), np.uint8)
    return np.concatenate([files[name] for name in sorted(files)]).reshape(-1, 1 + 3 * _SIZE * _SIZE)
