"""Next-byte prediction with a decoder-only transformer, trained on Python's standard library."""

from __future__ import annotations

import hashlib
import sys
import sysconfig
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from geartrain.common.errors import TaskError
from geartrain.core.task.definition import Task
from geartrain.tasks.classification_losses import classification_loss
from geartrain.tasks.models.gpt2 import GPT2Size, gpt2
from geartrain.tasks.text import next_byte_metrics, split_into_sequences

_MODEL_SIZE = GPT2Size(
    hidden_size=128, num_layers=4, num_heads=4, vocab_size=256, seq_len=64, dropout=0.0, tie_embeddings=False
)
_MAX_TEXT_BYTES = 4_000_000
_NUM_TEST_SEQUENCES = 128
# Left out of some distributions of Python or changed by them; encodings and pydoc_data are tables unlike the rest.
_EXCLUDED_MODULES = {
    "distutils",
    "encodings",
    "ensurepip",
    "idlelib",
    "lib2to3",
    "pydoc_data",
    "site",
    "sysconfig",
    "tkinter",
}
_EXCLUDED_MODULES |= {"test", "tests", "turtledemo", "venv"}


def _stdlib_source_files(root: Path) -> list[tuple[str, Path]]:
    """Return the standard library's source files as sorted `(relative path, file)` pairs, the same on any machine."""
    files: list[tuple[str, Path]] = []
    for top in sys.stdlib_module_names - _EXCLUDED_MODULES:  # ignores third-party files in the same folder
        paths = [root / f"{top}.py", *(root / top).rglob("*.py")]
        files += [(path.relative_to(root).as_posix(), path) for path in paths if path.is_file()]
    return sorted((name, path) for name, path in files if _EXCLUDED_MODULES.isdisjoint(name.split("/")[1:]))


def _is_held_out(name: str) -> bool:
    return hashlib.sha256(name.encode()).digest()[0] % 10 == 0


@cache
def _load_corpus() -> tuple[Tensor, Tensor]:
    """Return the training and test text as 1D int64 tensors of byte values."""
    parts: dict[bool, list[bytes]] = {False: [], True: []}
    size = 0
    root = Path(sysconfig.get_path("stdlib"))
    for name, path in _stdlib_source_files(root):
        text = path.read_bytes()
        if size + len(text) > _MAX_TEXT_BYTES:
            break
        size += len(text)
        parts[_is_held_out(name)].append(text)
    train, test = (np.frombuffer(b"".join(parts[held_out]), np.uint8).astype(np.int64) for held_out in (False, True))
    if min(len(train), len(test)) < _NUM_TEST_SEQUENCES * (_MODEL_SIZE.seq_len + 1):
        raise TaskError(f"{str(root)!r} contains too little standard library source code: {size} bytes")
    return torch.from_numpy(train), torch.from_numpy(test)


def _eval_sequences() -> tuple[Tensor, Tensor]:
    """Return inputs and next-byte targets of 128 evaluation sequences, spread evenly over the held-out text."""
    inputs, targets = split_into_sequences(_load_corpus()[1], _MODEL_SIZE.seq_len)
    chosen = torch.linspace(0, len(inputs) - 1, _NUM_TEST_SEQUENCES).long()
    return inputs[chosen], targets[chosen]


@dataclass(frozen=True)
class CharacterLMTask(Task):
    """Predict the next byte of Python source text.

        loss = mean over the 64 bytes of a window of -log p(byte | the bytes before it in the window)

    The model is a GPT-2 with hidden size 128, 4 layers, 4 heads, a context of 64, no dropout and an untied LM head:
    867,072 parameters and 3.5 MB of gradients. It uses AdamW with learning rate 0.001 and is meant for global batches
    of about 16 windows (all our choices). Such a step takes 88 to 100 ms on one core.

    The data is the standard library's source: complete files in path order, up to 4,000,000 bytes. It excludes tests,
    modules that some distributions omit (idlelib, tkinter, ...) and data tables (encodings, pydoc_data). A file is held
    out if the first byte of its path's SHA-256 is divisible by ten. Samples are non-overlapping windows, so an epoch
    predicts each byte once. The text is the same on every machine but differs slightly between Python versions.

    Measured in one process with batch 16, seed 0 and Python 3.11.7 (3,580,940 training and 396,416 test bytes): the
    held-out loss is 2.71 after 50 steps, 2.51 after 100, 2.33 after 200 (3.36 bits per byte, accuracy 0.403) and 2.19
    after 300. Uniform guessing gives 5.55. Evaluation covers 8,192 bytes and takes 0.4 s.
    """

    name = "characters"
    source = "source text of Python's standard library, as installed"
    batch_per_worker = 4

    def __post_init__(self) -> None:
        super().__init__(
            model=lambda: gpt2(_MODEL_SIZE),
            train_data=lambda: TensorDataset(*split_into_sequences(_load_corpus()[0], _MODEL_SIZE.seq_len)),
            eval_data=lambda: TensorDataset(*_eval_sequences()),
            eval_batch_size=4096,
            loss=classification_loss,
            metrics=next_byte_metrics,
            optimizer=lambda model: torch.optim.AdamW(
                model.parameters(), lr=0.001, betas=(0.9, 0.95), weight_decay=0.1, foreach=True
            ),
            split_points=("embedding", *(f"block{index}" for index in range(_MODEL_SIZE.num_layers)), "norm", "head"),
        )
