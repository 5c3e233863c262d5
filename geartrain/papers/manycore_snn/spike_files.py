"""The `spiking` task, which trains on spike trains from NumPy files or on rate-coded digits."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from zipfile import BadZipFile

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from geartrain.common.errors import TaskError
from geartrain.papers.manycore_snn.network import LIFNeuron
from geartrain.papers.manycore_snn.task import SpikingTask
from geartrain.tasks.digits import load_digit_splits

_DIGIT_TIME_STEPS = 16
_MAX_SPIKE_PROBABILITY = 0.5


def _rate_code_images(images: Tensor, labels: Tensor, seed: int) -> TensorDataset:
    """Return random spike trains in which each pixel fires in proportion to its intensity."""
    rates = _MAX_SPIKE_PROBABILITY * images.flatten(2).expand(-1, _DIGIT_TIME_STEPS, -1)
    return TensorDataset(torch.rand(rates.shape, generator=torch.Generator().manual_seed(seed)) < rates, labels)


def _read_spike_file(path: str) -> TensorDataset:
    try:
        with np.load(Path(path).expanduser()) as arrays:
            spikes = arrays["spikes"]
            labels = arrays["labels"].astype(np.int64, casting="same_kind")
        if not 0 < len(spikes) == len(labels):
            raise ValueError(f"it has {len(spikes)} spike trains and {len(labels)} labels")
        return TensorDataset(torch.from_numpy(spikes), torch.from_numpy(labels))
    except (OSError, EOFError, BadZipFile, KeyError, TypeError, ValueError) as error:
        raise TaskError(
            f"cannot read spikes from {path!r}: {error}\n"
            "  give an .npz file with 'spikes' of shape (samples, time, channels) and integer 'labels'"
        ) from None


@dataclass(frozen=True)
class SpikeFileTask(SpikingTask):
    """Classify spike trains with leaky integrate-and-fire neurons.

    Args:
        train, test: Paths of `.npz` files with the arrays `spikes`, of shape `(samples, time, channels)`, and
            `labels`. Default: the images of `digits`, rate-coded over 16 time steps.
        hidden_size, num_layers: The width and number of the spiking layers.
        decay, grad_threshold: See `LIFNeuron`.
        lr: The learning rate of Adam.
    """

    name = "spiking"
    source = "your .npz files, or else the images of digits as random spike trains"

    train: str = ""
    test: str = ""
    hidden_size: int = 256
    num_layers: int = 2
    decay: float = LIFNeuron.decay
    grad_threshold: float = LIFNeuron.grad_threshold
    lr: float = field(default=0.003, metadata={"hyperparameter": True})

    def __post_init__(self) -> None:
        if not self.lr > 0:
            raise TaskError(f"spiking: lr must be positive, got {self.lr}")
        train_data, eval_data = self._load_datasets()
        super().__init__(
            train_data,
            eval_data=eval_data,
            num_classes=int(train_data.tensors[1].max()) + 1,
            hidden_sizes=(self.hidden_size,) * self.num_layers,
            neuron=LIFNeuron(decay=self.decay, grad_threshold=self.grad_threshold),
            optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=self.lr),
        )

    def _load_datasets(self) -> tuple[TensorDataset, TensorDataset | None]:
        if self.train:
            return _read_spike_file(self.train), _read_spike_file(self.test) if self.test else None
        if self.test:
            raise TaskError("spiking: test= needs training data with the same channels; add train=FILE")
        splits = load_digit_splits()
        return _rate_code_images(*splits[:2], seed=0), _rate_code_images(*splits[2:], seed=1)
