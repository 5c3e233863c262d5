"""MNIST: 70,000 images of handwritten digits, with the networks and the optimizer of `fashion-mnist`."""

from __future__ import annotations

import gzip
from dataclasses import dataclass

import numpy as np
import torch
from torch.utils.data import TensorDataset

from geartrain.tasks.downloads import download
from geartrain.tasks.fashion_mnist import FashionMNIST

# The mirror and the checksums are those of torchvision.
_URL = "https://ossci-datasets.s3.amazonaws.com/mnist"
_CHECKSUMS = {
    "train-images-idx3-ubyte.gz": "md5:f68b3c2dcbeaaa9fbdd348bbdeb94873",
    "train-labels-idx1-ubyte.gz": "md5:d53e105ee54ea40749a09fcbcd1e9432",
    "t10k-images-idx3-ubyte.gz": "md5:9fb629c4189551a2d022fa330f9573f3",
    "t10k-labels-idx1-ubyte.gz": "md5:ec29112dd5afa0611ce80d1b7f02629c",
}
_PIXEL_MEAN = 33.3
_PIXEL_STD = 78.6


@dataclass(frozen=True, kw_only=True)
class MNIST(FashionMNIST):
    """Classify MNIST's handwritten digits.

    The data is 60,000 training and 10,000 test images of 28x28, and is downloaded once (12 MB). The networks, the
    optimizer and the options are those of `fashion-mnist`.
    """

    name = "mnist"
    source = "LeCun, Cortes and Burges 1998, the MNIST database of handwritten digits"

    @staticmethod
    def load_images(split: str) -> TensorDataset:
        raw_pixels, labels = load_raw_split(split)
        pixels = raw_pixels.astype(np.float32)
        pixels -= _PIXEL_MEAN
        pixels /= _PIXEL_STD
        return TensorDataset(torch.from_numpy(pixels.reshape(-1, 1, 28, 28)), torch.from_numpy(labels))


def load_raw_split(split: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the uint8 pixels of "train" or "t10k", of shape `(count, 784)`, and their int64 labels."""
    pixels = _read_idx_file(f"{split}-images-idx3-ubyte.gz", header_size=16)
    labels = _read_idx_file(f"{split}-labels-idx1-ubyte.gz", header_size=8).astype(np.int64)
    return pixels.reshape(-1, 28 * 28), labels


def _read_idx_file(name: str, header_size: int) -> np.ndarray:
    path = download(f"{_URL}/{name}", _CHECKSUMS[name])
    return np.frombuffer(gzip.decompress(path.read_bytes()), np.uint8, offset=header_size)
