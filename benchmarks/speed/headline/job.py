"""The texts of the fine-tune, which are from Python's library reference, and its held-out loss."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch

from benchmarks.speed.headline import finetune

MIN_HELD_OUT_TOKENS = 20_000

_PAGES = Path("/usr/share/doc/python3.11/html/_sources/library")
_HELD_OUT_PAGES = 20
_CHARACTERS_PER_PAGE = 4000
_EVAL_BATCH = 16


def _read_texts() -> tuple[str, str]:
    """Return the training text, and the held-out text, which is from other pages."""
    pages = [" ".join(path.read_text(encoding="utf-8").split()) for path in sorted(_PAGES.glob("*.rst.txt"))]
    pages = [page[:_CHARACTERS_PER_PAGE] for page in pages if len(page) >= _CHARACTERS_PER_PAGE]
    if not pages:
        raise FileNotFoundError(f"{_PAGES} has no pages; install the Debian package python3.11-doc")
    held_out = pages[:: len(pages) // _HELD_OUT_PAGES][:_HELD_OUT_PAGES]
    return " ".join(page for page in pages if page not in held_out), " ".join(held_out)


def write_project(folder: Path) -> None:
    """Create the folder in which the script runs, and download its model, since the nodes have no internet."""
    folder.mkdir(parents=True)
    for name in ("finetune.py", "hivemind_peer.py"):
        shutil.copy(Path(__file__).with_name(name), folder)
    (folder / "train.txt").write_text(_read_texts()[0], encoding="utf-8")
    finetune.build_model()
    finetune.read_sequences(folder / "train.txt")


def held_out_loss(project: Path) -> float:
    """Return the loss of the adapters that a run has left in `project`, in nats per token."""
    path = project / "held-out.txt"
    path.write_text(_read_texts()[1], encoding="utf-8")
    sequences = finetune.read_sequences(path)
    num_predicted = sequences[:, 1:].numel()
    if num_predicted < MIN_HELD_OUT_TOKENS:
        raise RuntimeError(f"the held-out pages have {num_predicted} tokens, but {MIN_HELD_OUT_TOKENS} are needed")

    model = finetune.build_model().eval()
    saved = torch.load(project / "adapters.pt")
    total = 0.0
    with torch.no_grad(), _all_cores():
        for name, parameter in finetune.adapters(model).items():
            parameter.copy_(saved[name])
        for batch in sequences.split(_EVAL_BATCH):
            total += len(batch) * finetune.compute_loss(model, batch).item()
    return total / len(sequences)


@contextmanager
def _all_cores() -> Iterator[None]:
    num_threads = torch.get_num_threads()
    torch.set_num_threads(len(os.sched_getaffinity(0)))
    try:
        yield
    finally:
        torch.set_num_threads(num_threads)
