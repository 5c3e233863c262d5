"""Recommendation of Debian packages' dependencies: an expensive item encoder, a cheap head, Adam."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

from geartrain.common.errors import TaskError
from geartrain.common.resource_limits import check_int_range
from geartrain.core.task.rng import fork_rng
from geartrain.papers.gear_training.pretrained_encoder import encoding_size, load_frozen_encodings, load_text_encoder
from geartrain.papers.gear_training.task import ItemEncoderTask
from geartrain.tasks.debian_packages import DEBIAN_PACKAGES_FILE

_WIDTH = 64
_NUM_CONVOLUTIONS = 3
_PAIRS_PER_SAMPLE = 64
_ADAPTER_WIDTH = 512

# Tokens: 0 pads, the ASCII characters follow, then the words of descriptions, and last the hashed parts of names.
_FIRST_WORD = 128
_FIRST_NAME_PART = _FIRST_WORD + 3627
_NUM_NAME_BUCKETS = 4096
_MAX_CHARACTERS = 24
_MAX_WORDS = 8
_MAX_NAME_PARTS = 4

_NEW_ITEM_STRIDE = 10
_MAX_POPULARITY_OF_NEW_ITEM = 10  # in multiples of the fewest dependents that an item has
_MAX_MIN_DEPENDENTS = 100  # leaves more than ten new items to rank
_TRAIN = 0
_VALIDATION = 1
_EVAL_BATCH_SIZE = 256


@dataclass(frozen=True)
class _Dependencies:
    """The data. Pairs are int64 rows `(package, item)`.

    Attributes:
        package_tokens: Shape `(packages, 12)`: words of the description, and parts of the name.
        item_tokens: Shape `(items, 32)`: characters of the name, and words of the description.
        item_texts: Each item's name, and the words of its description in alphabetical order.
        is_new: Shape `(items,)`: whether training never sees the item.
        known_pairs, new_pairs: Those of held-out packages with known items, and with new ones.
    """

    package_tokens: Tensor
    item_tokens: Tensor
    item_texts: tuple[str, ...]
    is_new: Tensor
    train_pairs: Tensor
    known_pairs: Tensor
    new_pairs: Tensor


@cache
def _load_dependencies(min_dependents: int) -> _Dependencies:
    with np.load(DEBIAN_PACKAGES_FILE) as file:
        names = file["names"].tolist()
        vocabulary = file["vocabulary"].tolist()
        starts = file["indptr"].tolist()
        all_words = (file["indices"] + _FIRST_WORD).tolist()
        split = file["split"]
        sources = file["edge_source"].astype(np.int64)
        targets = file["edge_target"].astype(np.int64)
    words = _padded([all_words[starts[index] : starts[index + 1]] for index in range(len(names))], _MAX_WORDS)
    name_parts = []
    for name in names:
        hashes = [zlib.crc32(part.encode()) for part in name.split("-")]
        name_parts.append([_FIRST_NAME_PART + value % _NUM_NAME_BUCKETS for value in hashes])

    dependents = np.bincount(targets)
    items = np.flatnonzero(dependents >= min_dependents)
    characters = _padded([list(names[item].encode()) for item in items], _MAX_CHARACTERS)
    texts = []
    for item in items:
        description = [vocabulary[word - _FIRST_WORD] for word in all_words[starts[item] : starts[item + 1]]]
        texts.append(" ".join([*names[item].split("-"), *description]))
    is_rare = dependents[items] < _MAX_POPULARITY_OF_NEW_ITEM * min_dependents
    is_new = is_rare & (np.arange(len(items)) % _NEW_ITEM_STRIDE == 0)

    pairs = np.stack([sources, np.searchsorted(items, targets)], axis=1)[dependents[targets] >= min_dependents]
    pair_split = split[pairs[:, 0]]
    has_new_item = is_new[pairs[:, 1]]
    # The pairs are sorted by package, and those of one sample must be unrelated.
    train_pairs = np.random.RandomState(0).permutation(pairs[(pair_split == _TRAIN) & ~has_new_item])
    return _Dependencies(
        package_tokens=torch.from_numpy(np.hstack([words, _padded(name_parts, _MAX_NAME_PARTS)])),
        item_tokens=torch.from_numpy(np.hstack([characters, words[items]])),
        item_texts=tuple(texts),
        is_new=torch.from_numpy(is_new),
        train_pairs=torch.from_numpy(train_pairs),
        known_pairs=torch.from_numpy(pairs[(pair_split == _VALIDATION) & ~has_new_item]),
        new_pairs=torch.from_numpy(pairs[(pair_split != _TRAIN) & has_new_item]),
    )


def _padded(rows: Sequence[list[int]], length: int) -> np.ndarray:
    return np.array([row[:length] + [0] * (length - len(row)) for row in rows], dtype=np.int64)


def _training_samples(data: _Dependencies) -> TensorDataset:
    """Return samples of package tokens, of shape `(64, 12)`, and the ids of their items, of shape `(64,)`."""
    num_samples = len(data.train_pairs) // _PAIRS_PER_SAMPLE
    pairs = data.train_pairs[: num_samples * _PAIRS_PER_SAMPLE].view(num_samples, _PAIRS_PER_SAMPLE, 2)
    return TensorDataset(data.package_tokens[pairs[..., 0]], pairs[..., 1])


class PackageEncoder(nn.Module):
    """Maps item ids of any shape to encodings of shape `(*ids.shape, 64)`, by residual convolutions over tokens."""

    item_tokens: Tensor

    def __init__(self, item_tokens: Tensor) -> None:
        super().__init__()
        self.register_buffer("item_tokens", item_tokens.to(torch.get_default_device(), copy=True), persistent=False)
        self.embedding = nn.Embedding(_FIRST_NAME_PART, _WIDTH)
        self.convolutions = nn.ModuleList(nn.Linear(3 * _WIDTH, _WIDTH) for _ in range(_NUM_CONVOLUTIONS))
        self.output = nn.Sequential(nn.LayerNorm(_WIDTH), nn.Linear(_WIDTH, _WIDTH))

    def forward(self, ids: Tensor) -> Tensor:
        # Exact training, too, should encode an item only once per batch.
        distinct, positions = ids.unique(return_inverse=True)
        hidden = self.embedding(self.item_tokens[distinct])
        for convolution in self.convolutions:
            windows = torch.cat([hidden.roll(1, dims=1), hidden, hidden.roll(-1, dims=1)], dim=2)
            hidden = hidden + convolution(windows).relu()
        return F.embedding(positions, self.output(hidden.amax(dim=1)))


class PackageRecommender(nn.Module):
    """Scores each of the packages of a sample against each of its items, which the module `items` encodes."""

    def __init__(self, items: nn.Module) -> None:
        super().__init__()
        self.items = items
        bag = nn.EmbeddingBag(_FIRST_NAME_PART + _NUM_NAME_BUCKETS, _WIDTH, padding_idx=0)
        nn.init.normal_(bag.weight, std=0.1)
        self.packages = nn.Sequential(bag, nn.Linear(_WIDTH, 2 * _WIDTH), nn.ReLU(), nn.Linear(2 * _WIDTH, _WIDTH))

    def embed_items(self, ids: Tensor) -> Tensor:
        """Return the vectors that are compared with those of packages, of shape `(*ids.shape, 64)`."""
        vectors: Tensor = self.items(ids)
        return vectors

    def parameter_groups(self) -> list[dict[str, object]]:
        """Return the parameters with their learning rates."""
        return [{"params": self.packages.parameters(), "lr": 0.01}, {"params": self.items.parameters(), "lr": 0.001}]

    def forward(self, package_tokens: Tensor, item_ids: Tensor) -> Tensor:
        """Map shapes `(batch, pairs, tokens)` and `(batch, pairs)` to logits of shape `(batch, pairs, pairs)`."""
        queries = self.packages(package_tokens.flatten(0, 1)).unflatten(0, item_ids.shape)
        logits: Tensor = queries @ self.embed_items(item_ids).mT
        return logits


class PretrainedRecommender(PackageRecommender):
    """Has a pretrained encoder, and so a small network in the head that adapts its `encoding_size` features."""

    def __init__(self, items: nn.Module, encoding_size: int) -> None:
        super().__init__(items)
        self.adapter = nn.Sequential(
            nn.LayerNorm(encoding_size),
            nn.Linear(encoding_size, _ADAPTER_WIDTH),
            nn.ReLU(),
            nn.Linear(_ADAPTER_WIDTH, _WIDTH),
        )

    def embed_items(self, ids: Tensor) -> Tensor:
        vectors: Tensor = self.adapter(self.items(ids))
        return vectors

    def parameter_groups(self) -> list[dict[str, object]]:
        groups: list[dict[str, object]] = [
            {"params": self.packages.parameters(), "lr": 0.01},
            {"params": self.adapter.parameters(), "lr": 0.002},
        ]
        if trained := [parameter for parameter in self.items.parameters() if parameter.requires_grad]:
            groups.append({"params": trained, "lr": 5e-5})
        return groups


def _contrastive_loss(model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
    logits = model(*batch)
    return -F.log_softmax(logits, dim=2).diagonal(dim1=1, dim2=2).mean()


def _build_optimizer(model: PackageRecommender) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameter_groups(), fused=not next(model.parameters()).is_meta)


@dataclass(frozen=True)
class PackagesRecommend(ItemEncoderTask):
    """Recommend the packages that a package depends on.

    The items are the 3,633 packages with ten or more dependents. Three convolutions encode an item's name and
    description, and a small head embeds the depending package. A sample is 64 pairs of a package and an item, in which
    the other 63 items are the negatives. So the loss does not depend on how a batch is split. The optimizer is Adam
    with learning rate 0.01 for the head and 0.001 for the encoder, for a global batch of 4.

    The main metric, `recall`, is the share of held-out packages' dependencies that are among their ten best items.
    `recall_new` is the same for 332 items that training never sees, ranked among themselves.

    Args:
        min_dependents: The fewest dependents that an item has, up to 100. With more, fewer items recur more often.
        pretrained: A text encoder on the Hugging Face Hub or in a folder, such as
            sentence-transformers/all-MiniLM-L6-v2, in place of the convolutions. It reads 16 tokens, and has learning
            rate 5e-5. Two more layers in the head adapt its output, with 0.002. Its code is never run.
        frozen: Run the pretrained encoder once for all items, before the first step, and train only the head.
    """

    name = "packages-recommend"
    takes_user_model = False
    source = "63,681 packages of a Debian release: names, descriptions and dependencies, in the package"
    batch_per_worker = 1

    min_dependents: int = 10
    pretrained: str = field(default="", metadata={"downloads": True})
    frozen: bool = False

    def __post_init__(self) -> None:
        check_int_range(f"{self.name}: min_dependents", self.min_dependents, minimum=1, maximum=_MAX_MIN_DEPENDENTS)
        if self.frozen and not self.pretrained:
            raise TaskError(f"{self.name}: frozen=true would keep random weights; also give pretrained=NAME")
        super().__init__(
            encoder="items",
            model=self._build_recommender,
            train_data=lambda: _training_samples(_load_dependencies(self.min_dependents)),
            loss=_contrastive_loss,
            optimizer=_build_optimizer,
        )

    def _build_recommender(self) -> PackageRecommender:
        data = _load_dependencies(self.min_dependents)
        if not self.pretrained:
            return PackageRecommender(PackageEncoder(data.item_tokens))
        load = load_frozen_encodings if self.frozen else load_text_encoder
        with fork_rng(0):  # so that the head starts from the same weights with either
            items = load(self.pretrained, data.item_texts)
        return PretrainedRecommender(items, encoding_size(self.pretrained))

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return the recall at 10 of known and of new items, from fresh encodings."""
        assert isinstance(model, PackageRecommender)
        data = _load_dependencies(self.min_dependents)
        all_ids = torch.arange(len(data.item_tokens), device=next(model.parameters()).device)
        encodings = torch.cat([model.embed_items(ids) for ids in all_ids.split(_EVAL_BATCH_SIZE)])
        # Negatives are drawn by popularity, so the logits lack it. New items have none, which rules them out.
        popularity = data.train_pairs[:, 1].bincount(minlength=len(all_ids))
        return {
            "recall": _recall_at_10(model, encodings, data, data.known_pairs, popularity),
            "recall_new": _recall_at_10(model, encodings, data, data.new_pairs, data.is_new),
        }


def _recall_at_10(
    model: PackageRecommender, encodings: Tensor, data: _Dependencies, pairs: Tensor, prior: Tensor
) -> float:
    """Return the share of `pairs` whose item is among their package's ten best, with items weighted by `prior`."""
    packages, positions = pairs[:, 0].unique(return_inverse=True)
    log_prior = prior.to(encodings).log()
    best_items = []
    for tokens in data.package_tokens[packages].split(_EVAL_BATCH_SIZE):
        scores = model.packages(tokens.to(encodings.device)) @ encodings.T + log_prior
        best_items.append(scores.topk(10).indices.cpu())
    is_found = (torch.cat(best_items)[positions] == pairs[:, 1:]).any(dim=1)
    return is_found.float().mean().item()
