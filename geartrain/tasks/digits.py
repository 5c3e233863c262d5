"""Handwritten digits: 1,797 real images of 8x8, a small convolutional network, SGD with momentum."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from geartrain.common.errors import TaskError
from geartrain.core.task.definition import Task
from geartrain.tasks.classification_losses import classification_loss, classification_metrics

_DATASET_FILE = Path(__file__).with_name("images") / "digits.npz"


@cache
def _load_images() -> tuple[Tensor, Tensor]:
    """Return float32 images of shape `(1797, 1, 8, 8)` in [0, 1], and their int64 labels."""
    with np.load(_DATASET_FILE) as data:
        pixels = torch.from_numpy((data["images"] / 16).astype(np.float32)).reshape(-1, 1, 8, 8)
        return pixels, torch.from_numpy(data["labels"].astype(np.int64))


@cache
def load_digit_splits() -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return training images and labels, then test images and labels (every fifth image, 360 in all)."""
    images, labels = _load_images()
    test = torch.arange(len(images)) % 5 == 0
    return images[~test], labels[~test], images[test], labels[test]


@dataclass(frozen=True, kw_only=True)
class Digits(Task):
    """Recognise handwritten digits.

    The model has 38,282 parameters. It uses learning rate 0.05 and momentum 0.9, and is meant for global batches of
    about 64 (all our choices).

    Args:
        hidden_size: Size of the hidden layer, at least 1. The model has 4,810 + 523 * hidden_size parameters. A large
            value gives megabytes of gradients for little compute: 1536 gives 808,138 parameters, or 3.2 MB.
        partition: "iid", or a non-IID split among the clients: "sorted" by label, or like "dirichlet-0.5".
        clients: The number of clients, which own the data. 0: one for each worker.

    Measured in one process with batch 64 and seed 0: test accuracy is 0.914 after 100 steps and 0.981 after 200; chance
    is 0.1. A step takes about 4 ms on one core.
    """

    name = "digits"
    source = "the test part of Alpaydin and Kaynak 1998, UCI Optical Recognition of Handwritten Digits"

    hidden_size: int = 64
    partition: str = "iid"
    clients: int = 0

    def __post_init__(self) -> None:
        if self.hidden_size < 1:
            raise TaskError(f"digits: hidden_size must be at least 1, got {self.hidden_size}")
        super().__init__(
            model=lambda: _build_network(self.hidden_size),
            train_data=lambda: TensorDataset(*load_digit_splits()[:2]),
            partition=self.partition,
            clients=self.clients or None,
            eval_data=lambda: TensorDataset(*load_digit_splits()[2:]),
            eval_batch_size=4096,
            loss=classification_loss,
            metrics=classification_metrics,
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9),
            split_points=("stem", "body", "hidden", "head"),
        )


def _build_network(hidden_size: int) -> nn.Module:
    return nn.Sequential(
        OrderedDict(
            stem=nn.Sequential(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU()),
            body=nn.Sequential(nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
            hidden=nn.Sequential(nn.Flatten(), nn.Linear(512, hidden_size), nn.ReLU()),
            head=nn.Linear(hidden_size, 10),
        )
    )
