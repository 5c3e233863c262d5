"""Fashion-MNIST: 70,000 images of clothes, a convolutional network, SGD with momentum."""

from __future__ import annotations

import gzip
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from geartrain.core.task.definition import Task
from geartrain.tasks.classification_losses import classification_loss, classification_metrics
from geartrain.tasks.downloads import download
from geartrain.tasks.scheduled_task import ScheduledTask

_DEBIAN_FOLDER = Path("/usr/share/datasets/fashion-mnist")
_URL = "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com"
# Debian's files have the same content, but are compressed anew and so have other checksums.
_SHA256 = {
    "train-images-idx3-ubyte.gz": "3aede38d61863908ad78613f6a32ed271626dd12800ba2636569512369268a84",
    "train-labels-idx1-ubyte.gz": "a04f17134ac03560a47e3764e11b92fc97de4d1bfaf8ba1a3aa29af54cc90845",
    "t10k-images-idx3-ubyte.gz": "346e55b948d973a97e58d2351dde16a484bd415d4595297633bb08f03db6a073",
    "t10k-labels-idx1-ubyte.gz": "67da17c76eaffca5446c3361aaab5c3cd6d1c2608764d35dfb1850b086bf8dd5",
}
_PIXEL_MEAN = 72.9
_PIXEL_STD = 90.0


@dataclass(frozen=True, kw_only=True)
class FashionMNIST(ScheduledTask):
    """Classify images of clothes.

    The data is 60,000 training and 10,000 test images of 28x28, in ten classes. It is read from Debian's package
    `dataset-fashion-mnist`, or else downloaded once (31 MB). The optimizer is SGD with learning rate 0.03, momentum 0.9
    and weight decay 1e-4, for a global batch of 128.

    Args:
        size: "small", for a laptop: two strided convolutions and two linear layers, 109,562 parameters. "large", for a
            GPU: six convolutions with group norm and two linear layers, 2,331,338 parameters.
        decay_steps: The step at which the learning rate reaches zero. Default: 2,000, or 10,000 for the large size.
            The first 5 % of these steps are a warm-up, and the last 30 % a linear decay.
        partition: "iid", or a non-IID split among the clients: "sorted" by label, or like "dirichlet-0.5".
        clients: The number of clients, which own the data. 0: one for each worker.
    """

    name = "fashion-mnist"
    source = "Xiao, Rasul and Vollgraf 2017, Fashion-MNIST, arXiv 1708.07747"
    default_decay_steps: ClassVar[Mapping[str, int]] = {"small": 2000, "large": 10_000}

    partition: str = "iid"
    clients: int = 0

    def __post_init__(self) -> None:
        self._check_options()
        Task.__init__(
            self,
            model=small_network if self.size == "small" else _large_network,
            train_data=lambda: self.load_images("train"),
            partition=self.partition,
            clients=self.clients or None,
            eval_data=lambda: self.load_images("t10k"),
            eval_batch_size=500,
            loss=classification_loss,
            metrics=classification_metrics,
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.9, weight_decay=1e-4),
            split_points=("stem", "body", "hidden", "head"),
        )

    @staticmethod
    def load_images(split: str) -> Dataset[tuple[Tensor, ...]]:
        """Return the normalized images and the labels of "train" or "t10k"."""
        return TensorDataset(*load_split(split))


@cache
def load_split(split: str) -> tuple[Tensor, Tensor]:
    """Return normalized float32 images of shape `(count, 1, 28, 28)`, and their int64 labels."""
    raw_pixels, labels = load_raw_split(split)
    pixels = raw_pixels.astype(np.float32)
    pixels -= _PIXEL_MEAN
    pixels /= _PIXEL_STD
    return torch.from_numpy(pixels.reshape(-1, 1, 28, 28)), torch.from_numpy(labels)


def load_raw_split(split: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the uint8 pixels of "train" or "t10k", of shape `(count, 784)`, and their int64 labels."""
    pixels = _read_idx_file(f"{split}-images-idx3-ubyte.gz", header_size=16)
    labels = _read_idx_file(f"{split}-labels-idx1-ubyte.gz", header_size=8).astype(np.int64)
    return pixels.reshape(-1, 28 * 28), labels


def _read_idx_file(name: str, header_size: int) -> np.ndarray:
    path = _DEBIAN_FOLDER / name
    if not path.is_file():
        path = download(f"{_URL}/{name}", _SHA256[name], debian_package="dataset-fashion-mnist")
    return np.frombuffer(gzip.decompress(path.read_bytes()), np.uint8, offset=header_size)


def small_network(width: int = 16) -> nn.Module:
    """Return the network of the small size, or a narrower one with `width` channels in its first layer."""
    return nn.Sequential(
        OrderedDict(
            stem=nn.Sequential(nn.Conv2d(1, width, 4, stride=2, padding=1), nn.ReLU()),
            body=nn.Sequential(nn.Conv2d(width, 2 * width, 4, stride=2, padding=1), nn.ReLU()),
            hidden=nn.Sequential(nn.Flatten(), nn.Linear(2 * width * 7 * 7, 4 * width), nn.ReLU()),
            head=nn.Linear(4 * width, 10),
        )
    )


def _large_network() -> nn.Module:
    return nn.Sequential(
        OrderedDict(
            stem=_stage(1, 64),
            body=nn.Sequential(_stage(64, 128), _stage(128, 256)),
            hidden=nn.Sequential(nn.Flatten(), nn.Linear(256 * 3 * 3, 512), nn.ReLU()),
            head=nn.Linear(512, 10),
        )
    )


def _stage(in_channels: int, out_channels: int) -> nn.Module:
    """Two convolutions and a pooling. Unlike batch norm, group norm is independent of the number of workers."""
    return nn.Sequential(
        nn.Conv2d(in_channels, out_channels, 3, padding=1),
        nn.GroupNorm(8, out_channels),
        nn.ReLU(),
        nn.Conv2d(out_channels, out_channels, 3, padding=1),
        nn.GroupNorm(8, out_channels),
        nn.ReLU(),
        nn.MaxPool2d(2),
    )
