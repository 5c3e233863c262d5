"""Handwritten digits: 1,797 real images of 8x8, a small convolutional network, SGD with momentum."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.common.errors import TaskError
from geartrain.models.tasks.data import ShardedBatches
from geartrain.perf.capture.accounting import uncharged
from geartrain.training.core.worker import Batch, Batches, Task

_FILE = Path(__file__).with_name("images") / "digits.npz"


@cache
def _load_images() -> tuple[Tensor, Tensor]:
    """Return float32 images of shape `(1797, 1, 8, 8)` in [0, 1], and their int64 labels."""
    with np.load(_FILE) as data:
        pixels = torch.from_numpy((data["images"] / 16).astype(np.float32)).reshape(-1, 1, 8, 8)
        return pixels, torch.from_numpy(data["labels"].astype(np.int64))


@cache
def _train_test_split() -> tuple[Tensor, Tensor, Tensor, Tensor]:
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

    Measured in one process with batch 64 and seed 0: test accuracy is 0.914 after 100 steps and 0.981 after 200; chance
    is 0.1. A step takes about 4 ms on one core.
    """

    name = "digits"
    source = "the test part of Alpaydin and Kaynak 1998, UCI Optical Recognition of Handwritten Digits"
    sample_kind = "images"
    static_graph = True

    hidden_size: int = 64

    def __post_init__(self) -> None:
        if self.hidden_size < 1:
            raise TaskError(f"digits: hidden_size={self.hidden_size} is not a valid width; give 1 or more")

    def model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return nn.Sequential(
                OrderedDict(
                    stem=nn.Sequential(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU()),
                    body=nn.Sequential(nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
                    hidden=nn.Sequential(nn.Flatten(), nn.Linear(512, self.hidden_size), nn.ReLU()),
                    head=nn.Linear(self.hidden_size, 10),
                )
            )

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.05, momentum=0.9)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return F.cross_entropy(model(batch.inputs), batch.targets)

    def metric(self, model: nn.Module) -> dict[str, float]:
        """Return accuracy and mean loss on the 360 test images; empty for a meta model."""
        device = next(model.parameters()).device
        if device.type == "meta":
            return {}
        _, _, images, labels = _train_test_split()
        training = model.training
        with uncharged(), torch.no_grad():
            logits = model.eval()(images.to(device)).cpu()
            loss = F.cross_entropy(logits, labels).item()
            accuracy = int((logits.argmax(1) == labels).sum()) / len(labels)
        model.train(training)
        return {"accuracy": accuracy, "loss": loss}

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        images, labels, _, _ = _train_test_split()
        return ShardedBatches(images, labels, rank=rank, num_workers=num_workers, batch=batch, seed=seed)

    def split_points(self) -> Sequence[str]:
        return ("stem", "body", "hidden", "head")
