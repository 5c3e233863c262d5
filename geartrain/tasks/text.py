"""Next-byte prediction with a decoder-only transformer, trained on Python's documentation."""

from __future__ import annotations

import hashlib
import math
import tarfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from geartrain.common.errors import UnknownNameError
from geartrain.core.task.definition import Task
from geartrain.core.task.partition import Partition
from geartrain.tasks.classification_losses import classification_loss, classification_metrics
from geartrain.tasks.downloads import download
from geartrain.tasks.models.gpt2 import GPT2Size, gpt2
from geartrain.tasks.scheduled_task import ScheduledTask

_DEBIAN_FOLDER = Path("/usr/share/doc/python3.11/html/_sources")
_ARCHIVE_URL = "https://www.python.org/ftp/python/3.11.2/Python-3.11.2.tgz"
_ARCHIVE_SHA256 = "2411c74bda5bbcfcddaf4531f66d1adc73f247f529aee981b029513aefdbf849"
_ARCHIVE_FOLDER = "Python-3.11.2/Doc/"
# Debian leaves out the first, and its security updates have edited the others. Without them, both sources are equal.
_EXCLUDED_PAGES = (
    "README",
    "library/asyncio",
    "library/email",
    "library/http",
    "library/ipaddress",
    "library/ssl",
    "library/urllib",
)
_TEXT_SHA256 = "371d9f3b5a64930f52c4182892ea32ffc092e7d33f5e41e6621e3d8b8eac792e"
_HELD_OUT_EVERY = 20

_SMALL_MODEL = GPT2Size(
    hidden_size=64, num_layers=2, num_heads=4, vocab_size=256, seq_len=64, dropout=0.0, tie_embeddings=False, fused=True
)
_MODEL_SIZES = {
    "small": _SMALL_MODEL,
    "large": replace(_SMALL_MODEL, hidden_size=384, num_layers=6, num_heads=6, seq_len=256, dropout=0.1),
}
_LEARNING_RATES = {"small": 0.003, "large": 0.001}
_NUM_EVAL_SEQUENCES = 512
_MAX_HELD_OUT_PER_PAGE = 4


@dataclass(frozen=True, kw_only=True)
class TextLM(ScheduledTask):
    """Predict the next byte of Python's documentation.

    The data is 9.5 MB of reStructuredText from Python 3.11.2, with runs of whitespace collapsed. It is read from Debian
    12's package `python3.11-doc`, or else from Python's source archive, which is downloaded once (26 MB). Both give the
    same bytes; results carry a note if a package does not. Every 20th page is held out, and evaluation uses 512
    windows that are spread evenly over these pages.

    The model is a GPT-2. The optimizer is AdamW with betas 0.9 and 0.95, and weight decay 0.1.

    Args:
        size: "small", for a laptop: 2 layers of width 64, a context of 64 bytes, 136,960 parameters, learning rate
            0.003. "large", for a GPU: 6 layers of width 384, a context of 256, 10,942,464 parameters, dropout 0.1,
            learning rate 0.001.
        decay_steps: The step at which the learning rate reaches zero. Default: 2,000, or 5,000 for the large size.
            The first 5 % of these steps are a warm-up, and the last 30 % a linear decay.
        partition: "iid", or "pages": each of several hundred pages is a client, with one to thousands of windows. It
            keeps up to four of them as its own held-out data.
    """

    name = "text"
    source = "the documentation of Python 3.11.2"
    batch_per_worker = 8
    default_decay_steps: ClassVar[Mapping[str, int]] = {"small": 2000, "large": 5000}

    partition: str = "iid"

    def __post_init__(self) -> None:
        self._check_options()
        if self.partition not in ("iid", "pages"):
            raise UnknownNameError(f"partition of task {self.name!r}", self.partition, ("iid", "pages"))
        size = _MODEL_SIZES[self.size]
        lr = _LEARNING_RATES[self.size]
        partition: Partition = "iid"
        eval_partition = None
        if self.partition == "pages":
            partition, held_out = _split_by_page(size.seq_len)
            eval_partition = partial(_held_out_of_page, held_out, size.seq_len)
        Task.__init__(
            self,
            model=lambda: gpt2(size),
            train_data=lambda: TensorDataset(*split_into_sequences(_load_corpus().train, size.seq_len)),
            eval_data=lambda: _eval_sequences(size.seq_len),
            partition=partition,
            eval_partition=eval_partition,
            eval_batch_size=64,
            loss=classification_loss,
            metrics=next_byte_metrics,
            optimizer=lambda model: torch.optim.AdamW(
                model.parameters(), lr=lr, betas=(0.9, 0.95), weight_decay=0.1, foreach=True
            ),
            split_points=("embedding", *(f"block{index}" for index in range(size.num_layers)), "norm", "head"),
        )

    @property
    def notes(self) -> tuple[str, ...]:  # type: ignore[override]
        digest = _load_corpus().sha256
        if digest == _TEXT_SHA256:
            return ()
        return (
            f"the text in {_DEBIAN_FOLDER} (SHA-256 {digest[:12]}) is not that of Python 3.11.2, "
            "so results differ from those of other machines",
        )


def next_byte_metrics(model: nn.Module, batch: Sequence[Tensor]) -> dict[str, float]:
    """Return the bits per byte, the accuracy and the mean cross entropy."""
    metrics = classification_metrics(model, batch)
    return {"bits_per_byte": metrics["loss"] / math.log(2), **metrics}


@dataclass(frozen=True)
class _Corpus:
    """The training and held-out text as 1D int64 tensors of byte values, and the checksum of both."""

    train: Tensor
    held_out: Tensor
    sha256: str


@cache
def _load_corpus() -> _Corpus:
    pages = _read_debian_pages() or _read_archive_pages()
    names = sorted(name for name in pages if not name.startswith(_EXCLUDED_PAGES))
    train_pages = []
    held_out_pages = []
    for index, name in enumerate(names):
        page = b" ".join(pages[name].split())
        if index % _HELD_OUT_EVERY == 0:
            held_out_pages.append(page)
        else:
            train_pages.append(page)
    train = b"\n".join(train_pages)
    held_out = b"\n".join(held_out_pages)
    return _Corpus(_to_tensor(train), _to_tensor(held_out), hashlib.sha256(train + held_out).hexdigest())


def _read_debian_pages() -> dict[str, bytes]:
    """Return the installed pages by name, such as "library/os.rst". Empty without the package."""
    pages = {}
    for path in _DEBIAN_FOLDER.rglob("*.rst.txt"):
        name = path.relative_to(_DEBIAN_FOLDER).as_posix().removesuffix(".txt")
        pages[name] = path.read_bytes()
    return pages


def _read_archive_pages() -> dict[str, bytes]:
    pages = {}
    with tarfile.open(download(_ARCHIVE_URL, _ARCHIVE_SHA256, debian_package="python3.11-doc")) as archive:
        for member in archive:
            if member.name.startswith(_ARCHIVE_FOLDER) and member.name.endswith(".rst"):
                file = archive.extractfile(member)
                assert file is not None
                pages[member.name.removeprefix(_ARCHIVE_FOLDER)] = file.read()
    return pages


def _to_tensor(text: bytes) -> Tensor:
    return torch.from_numpy(np.frombuffer(text, np.uint8).astype(np.int64))


def split_into_sequences(text: Tensor, seq_len: int) -> tuple[Tensor, Tensor]:
    """Return non-overlapping windows and their next-byte targets, as `(windows, seq_len)` views."""
    windows = text.unfold(0, seq_len + 1, seq_len)
    return windows[:, :-1], windows[:, 1:]


def _split_by_page(seq_len: int) -> tuple[list[range], list[range]]:
    """Return the training windows and the held-out windows that lie within each page. Pages without any are dropped."""
    text = _load_corpus().train
    ends = [*(text == ord("\n")).nonzero().flatten().tolist(), len(text)]  # a page's own whitespace is collapsed
    train = []
    held_out = []
    start = 0
    for end in ends:
        windows = range(math.ceil(start / seq_len), (end - 1) // seq_len)
        num_train = len(windows) - min(_MAX_HELD_OUT_PER_PAGE, len(windows) // 5)
        if num_train:
            train.append(windows[:num_train])
            held_out.append(windows[num_train:])
        start = end + 1
    return train, held_out


def _held_out_of_page(held_out: Sequence[range], seq_len: int, page: int) -> TensorDataset:
    inputs, targets = split_into_sequences(_load_corpus().train, seq_len)
    windows = slice(held_out[page].start, held_out[page].stop)
    return TensorDataset(inputs[windows], targets[windows])


def _eval_sequences(seq_len: int) -> TensorDataset:
    inputs, targets = split_into_sequences(_load_corpus().held_out, seq_len)
    chosen = torch.arange(_NUM_EVAL_SEQUENCES) * len(inputs) // _NUM_EVAL_SEQUENCES
    return TensorDataset(inputs[chosen], targets[chosen])
