"""The five jobs on which look-ahead is judged. They were fixed before any of them was trained, and must not change.

They are small, since each is trained about thirty times. None has dropout, so that runs with one seed stay paired.
The pretrained models keep only the tokens that are frequent in their job; the others would take most of the time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.tasks.debian_packages import DEBIAN_PACKAGES_FILE
from geartrain.tasks.fashion_mnist import load_split

BERT_TINY = "google/bert_uncased_L-2_H-128_A-2"
PYTHIA = "EleutherAI/pythia-14m"
_PYTHON_DOCS = Path("/usr/share/doc/python3.11/html/_sources/library")
_NUM_TOKENS = 2048
_NUM_SECTIONS = 58
_NUM_CHARACTERS = 96

Splits = tuple[TensorDataset, TensorDataset]
"""The training data, sorted by class or by page, and the held-out data."""


def _split(inputs: Tensor, targets: Tensor, num_held_out: int) -> Splits:
    """Hold out random samples, and keep the order of the others."""
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(0))
    train = order[num_held_out:].sort().values
    held_out = order[:num_held_out]
    return TensorDataset(inputs[train], targets[train]), TensorDataset(inputs[held_out], targets[held_out])


def _split_classes(inputs: Tensor, labels: Tensor, num_held_out: int) -> Splits:
    order = labels.argsort(stable=True)
    return _split(inputs[order], labels[order], num_held_out)


def _split_text(tokens: Tensor, seq_len: int, num_held_out: int) -> Splits:
    windows = tokens.unfold(0, seq_len + 1, seq_len + 1)
    return _split(windows[:, :-1], windows[:, 1:], num_held_out)


def _keep_frequent(tokens: Tensor, unknown: int) -> tuple[Tensor, Tensor]:
    """Return `tokens` in a vocabulary of the most frequent ones, and the old ids of that vocabulary."""
    counts = tokens.flatten().bincount()
    counts[unknown] = counts.max() + 1  # so that its new id is 0
    kept = counts.argsort(descending=True, stable=True)[:_NUM_TOKENS]
    new_ids = torch.zeros_like(counts)
    new_ids[kept] = torch.arange(_NUM_TOKENS)
    return new_ids[tokens], kept


def _read_docs() -> str:
    pages = [path.read_text(encoding="utf-8") for path in sorted(_PYTHON_DOCS.glob("[a-f]*.rst.txt"))]
    return " ".join(" ".join(pages).split())


def _cross_entropy(model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
    inputs, targets = batch
    return F.cross_entropy(model(inputs).float().flatten(0, -2), targets.flatten())


# --- LoRA: Pythia learns Python's library reference ---


@cache
def _doc_tokens() -> tuple[Tensor, Tensor]:
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(PYTHIA)
    return _keep_frequent(torch.tensor(tokenizer(_read_docs())["input_ids"]), tokenizer.unk_token_id)


@cache
def _doc_windows() -> Splits:
    """Return the windows of 16 tokens that have no unknown token."""
    tokens, _ = _doc_tokens()
    windows = tokens.unfold(0, 17, 17)
    windows = windows[(windows != 0).all(dim=1)]
    return _split(windows[:, :-1], windows[:, 1:], 512)


class AdaptedPythia(nn.Module):
    """Pythia-14M with adapters of rank 8 for attention. Maps tokens `(batch, 16)` to logits `(batch, 16, 2048)`."""

    def __init__(self) -> None:
        super().__init__()
        from peft import LoraConfig, inject_adapter_in_model
        from transformers import AutoModelForCausalLM

        _, kept = _doc_tokens()
        pythia = AutoModelForCausalLM.from_pretrained(PYTHIA, dtype=torch.float32, use_cache=False)
        pythia.set_input_embeddings(nn.Embedding.from_pretrained(pythia.get_input_embeddings().weight[kept]))
        self.head = nn.Parameter(pythia.get_output_embeddings().weight[kept], requires_grad=False)
        config = LoraConfig(r=8, lora_alpha=16, target_modules=["query_key_value"])
        self.body = inject_adapter_in_model(config, pythia.base_model)

    def forward(self, tokens: Tensor) -> Tensor:
        return F.linear(self.body(tokens).last_hidden_state, self.head)


# --- a full fine-tune: BERT finds a Debian package's section from its name ---


@cache
def _name_tokens() -> tuple[Tensor, Tensor]:
    from transformers import AutoTokenizer

    with np.load(DEBIAN_PACKAGES_FILE) as data:
        names = [name.replace("-", " ") for name in data["names"].tolist()]
    tokenizer = AutoTokenizer.from_pretrained(BERT_TINY)
    encoded = tokenizer(names, add_special_tokens=False, padding="max_length", truncation=True, max_length=8)
    return _keep_frequent(torch.tensor(encoded["input_ids"]), tokenizer.unk_token_id)


@cache
def _package_names() -> Splits:
    tokens, _ = _name_tokens()
    with np.load(DEBIAN_PACKAGES_FILE) as data:
        sections = torch.from_numpy(data["section"].astype(np.int64))
    return _split_classes(tokens, sections, 4096)


class SectionClassifier(nn.Module):
    """BERT-tiny, of which all weights are trained. Maps tokens `(batch, 8)` to logits `(batch, 58)`."""

    def __init__(self) -> None:
        super().__init__()
        from transformers import BertModel

        _, kept = _name_tokens()
        self.bert = BertModel.from_pretrained(
            BERT_TINY, add_pooling_layer=False, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0
        )
        embeddings = self.bert.get_input_embeddings().weight[kept]
        self.bert.set_input_embeddings(nn.Embedding.from_pretrained(embeddings, freeze=False))
        self.head = nn.Linear(self.bert.config.hidden_size, _NUM_SECTIONS)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.bert(tokens).last_hidden_state.mean(dim=1))


# --- batch norm and SGD: a convolutional network on Fashion-MNIST ---


@cache
def _images() -> Splits:
    images, labels = load_split("train")
    return _split_classes(images, labels, 8192)


def _batch_norm_network() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 16, 4, stride=4, bias=False),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2, bias=False),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 3 * 3, 64, bias=False),
        nn.BatchNorm1d(64),
        nn.ReLU(),
        nn.Linear(64, 10),
    )


# --- two transformers from scratch: for characters, and for images in bfloat16 ---


class Block(nn.Module):
    """A pre-norm transformer block with two heads. Keeps the shape `(batch, tokens, width)`."""

    def __init__(self, width: int, *, is_causal: bool) -> None:
        super().__init__()
        self.is_causal = is_causal
        self.attention_norm = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width),
            nn.Linear(width, 4 * width, bias=False),
            nn.GELU(),
            nn.Linear(4 * width, width, bias=False),
        )

    def forward(self, hidden: Tensor) -> Tensor:
        query, key, value = self.qkv(self.attention_norm(hidden)).unflatten(2, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=self.is_causal)
        hidden = hidden + self.out(attended.transpose(1, 2).flatten(2))
        return hidden + self.mlp(hidden)


class Transformer(nn.Module):
    """Two blocks with learned positions. Maps embeddings `(batch, seq_len, width)` to `(batch, seq_len, outputs)`."""

    def __init__(self, seq_len: int, width: int, outputs: int, *, is_causal: bool) -> None:
        super().__init__()
        self.positions = nn.Parameter(0.3 * torch.randn(seq_len, width))
        self.layers = nn.Sequential(
            Block(width, is_causal=is_causal),
            Block(width, is_causal=is_causal),
            nn.LayerNorm(width),
            nn.Linear(width, outputs),
        )

    def forward(self, embeddings: Tensor) -> Tensor:
        return self.layers(embeddings + self.positions)


@cache
def _characters() -> Splits:
    codes = torch.frombuffer(bytearray(_read_docs().encode("ascii", "ignore")), dtype=torch.uint8)
    return _split_text(codes.long() - ord(" "), 16, 2048)


def _character_transformer() -> nn.Module:
    embedding = nn.Embedding(_NUM_CHARACTERS, 48)
    nn.init.normal_(embedding.weight, std=0.3)
    return nn.Sequential(embedding, Transformer(16, 48, _NUM_CHARACTERS, is_causal=True))


class VisionTransformer(nn.Module):
    """Maps images `(batch, 1, 28, 28)` to logits `(batch, 10)`. Weights, gradients and Adam's moments are bfloat16."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Linear(14 * 14, 48)
        self.transformer = Transformer(4, 48, 10, is_causal=False)
        self.to(torch.bfloat16)

    def forward(self, images: Tensor) -> Tensor:
        patches = images.view(-1, 2, 14, 2, 14).transpose(2, 3).reshape(-1, 4, 14 * 14)
        return self.transformer(self.embedding(patches.bfloat16())).mean(dim=1)


# --- the jobs ---


def lr_multiplier(step: int, steps: int) -> float:
    """Warm up over the first 10 % of `steps`, and then decay linearly to zero."""
    warmup = (step + 1) / (0.1 * steps)
    decay = (steps - step) / (0.9 * steps)
    return max(0.0, min(warmup, 1.0, decay))


@dataclass(frozen=True, kw_only=True)
class Job:
    """A training problem.

    Attributes:
        first_lr: Where the search for the learning rate of exact training begins.
        batch: The global batch size, with any number of nodes.
        steps: The length of the schedule.
        uses_sgd: Whether it uses SGD with momentum, instead of AdamW with clipping.
    """

    model: Callable[[], nn.Module]
    data: Callable[[], Splits]
    first_lr: float
    batch: int
    steps: int
    uses_sgd: bool = False
    has_batch_norm: bool = False

    def optimizer(self, model: nn.Module, lr: float) -> torch.optim.Optimizer:
        parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        if self.uses_sgd:
            return torch.optim.SGD(parameters, lr, momentum=0.9, weight_decay=5e-4, fused=True)
        return torch.optim.AdamW(parameters, lr, fused=True)

    def task(self, lr: float, steps: int, owners: int | None = None) -> gt.Task:
        """Return the task with a schedule of `steps` steps.

        Args:
            owners: Divide the classes, or the pages of a text, among this many nodes. Batch norm is then
                synchronized, because the statistics of a few classes would also ruin exact training.
        """
        train, held_out = self.data()
        partition = "iid"
        if owners is not None:
            partition = [part.tolist() for part in torch.arange(len(train)).tensor_split(owners)]
        return gt.Task(
            model=self.model,
            train_data=train,
            partition=partition,
            eval_data=held_out,
            eval_batch_size=256,
            loss=_cross_entropy,
            optimizer=partial(self.optimizer, lr=lr),
            lr_scheduler=lambda optimizer: LambdaLR(optimizer, partial(lr_multiplier, steps=steps)),
            max_grad_norm=None if self.uses_sgd else 1.0,
            sync_batch_norm=self.has_batch_norm and owners is not None,
        )


JOBS = {
    "LoRA": Job(model=AdaptedPythia, data=_doc_windows, first_lr=0.004, batch=16, steps=160),
    "encoder": Job(model=SectionClassifier, data=_package_names, first_lr=0.002, batch=32, steps=160),
    "batch norm": Job(
        model=_batch_norm_network, data=_images, first_lr=0.2, batch=128, steps=400, uses_sgd=True, has_batch_norm=True
    ),
    "transformer": Job(model=_character_transformer, data=_characters, first_lr=0.01, batch=32, steps=500),
    "bf16": Job(model=VisionTransformer, data=_images, first_lr=0.005, batch=64, steps=400),
}
