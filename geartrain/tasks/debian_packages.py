"""Classification of Debian packages by description: sparse bags of words, two layers, Adagrad."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from geartrain.core.task.definition import Task
from geartrain.tasks.classification_losses import classification_loss, classification_metrics

DEBIAN_PACKAGES_FILE = Path(__file__).with_name("packages") / "debian-packages.npz"
_NUM_WORDS = 3627
_NUM_SECTIONS = 58
_MAX_WORDS_PER_SAMPLE = 24
_HIDDEN_SIZE = 128
_TRAIN = 0
_TEST = 2


@cache
def _load_packages() -> tuple[Tensor, Tensor, Tensor]:
    """Load the Debian package dataset: bags of words, int64 class labels and uint8 split ids.

    The bags are int64 word ids and counts of shape `(packages, 2, 24)`.
    """
    with np.load(DEBIAN_PACKAGES_FILE) as data:
        starts, words, counts = (data[key].astype(np.int64) for key in ("indptr", "indices", "counts"))
        section = data["section"].astype(np.int64)
        split = data["split"]
    owner = np.repeat(np.arange(len(section)), np.diff(starts))
    position = np.arange(len(words)) - starts[owner]
    in_range = position < _MAX_WORDS_PER_SAMPLE
    bags = np.zeros((len(section), 2, _MAX_WORDS_PER_SAMPLE), np.int64)
    bags[:, 0] = _NUM_WORDS  # the padding index
    for row, values in enumerate((words, counts)):
        bags[owner[in_range], row, position[in_range]] = values[in_range]
    return torch.from_numpy(bags), torch.from_numpy(section), torch.from_numpy(split)


@cache
def _load_split(split_id: int) -> tuple[Tensor, Tensor]:
    bags, section, split = _load_packages()
    return bags[split == split_id], section[split == split_id]


class BagOfWordsLayer(nn.Module):
    """Maps int64 word ids and counts of shape `(batch, 2, max_words)` to `(batch, hidden_size)`.

    y = b + sum over the words of count * W[word]
    """

    def __init__(self, num_words: int, hidden_size: int, sparse: bool) -> None:
        super().__init__()
        self.words = nn.EmbeddingBag(num_words + 1, hidden_size, mode="sum", sparse=sparse)
        self.bias = nn.Parameter(torch.zeros(hidden_size))
        nn.init.normal_(self.words.weight, std=0.1)

    def forward(self, bags: Tensor) -> Tensor:
        words, counts = bags.unbind(1)
        out: Tensor = self.words(words, per_sample_weights=counts.to(self.bias.dtype)) + self.bias
        return out


@dataclass(frozen=True)
class PackagesText(Task):
    """Find the section of a package by the words of its description.

        logits = W2 relu(b1 + sum over the words of count * W1[word]) + b2

    The model has 471,994 parameters (hidden size 128). It uses Adagrad with learning rate 0.1 and is meant for global
    batches of about 64 (all our choices). A step takes 3 to 5 ms on one core.

    A sample is a bag of words: a row of up to 24 word ids and a row of their counts, padded with zero-count entries.
    Six longer descriptions are truncated. The data is split by a hash of the package name; see `packages/README.md`.

    Args:
        sparse: Whether the first layer has a sparse gradient, for strategies that send only changed rows. Results are
            equal up to rounding, because Adagrad leaves rows without a gradient unchanged.

    Measured in one process with batch 64 and seed 0: test accuracy is 0.677 after 300 steps and 0.717 after 698 (one
    epoch). The majority class gives 0.106, and an independently trained perceptron on the same words reaches 0.696.
    """

    name = "packages-text"
    source = "63,681 packages of a Debian release: descriptions and sections, in the package"

    sparse: bool = False

    def __post_init__(self) -> None:
        super().__init__(
            model=lambda: _build_bag_of_words_classifier(self.sparse),
            train_data=lambda: TensorDataset(*_load_split(_TRAIN)),
            eval_data=lambda: TensorDataset(*_load_split(_TEST)),
            eval_batch_size=4096,
            loss=classification_loss,
            metrics=classification_metrics,
            optimizer=lambda model: torch.optim.Adagrad(model.parameters(), lr=0.1, foreach=True),
            split_points=("words", "relu", "head"),
        )


def _build_bag_of_words_classifier(sparse: bool) -> nn.Module:
    words = BagOfWordsLayer(_NUM_WORDS, _HIDDEN_SIZE, sparse)
    return nn.Sequential(OrderedDict(words=words, relu=nn.ReLU(), head=nn.Linear(_HIDDEN_SIZE, _NUM_SECTIONS)))
