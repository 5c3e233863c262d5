"""The memory that `cached_gear` needs for a catalog of a million items, on real processes.

It should stay within 2.5 times the size of all encodings.
"""

from __future__ import annotations

import resource
import tempfile
from pathlib import Path

import psutil
import torch
from torch import Tensor, nn

import geartrain as gt
from benchmarks.common.results import Header, Outputs

WIDTH = 128
NUM_ITEMS = 1_000_000
STEPS = 500


class ComputedEncoder(nn.Module):
    """Computes an item's features from its id, so that they take no memory."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(1, WIDTH)

    def forward(self, ids: Tensor) -> Tensor:
        return self.layer(ids.unsqueeze(-1).sin())


class CatalogTask(gt.ItemEncoderTask):
    """Uses each item once in an epoch. Its metric is the peak memory of the head worker, which evaluates."""

    def __init__(self, num_items: int) -> None:
        ids = torch.randperm(NUM_ITEMS, generator=torch.Generator().manual_seed(0)) % num_items
        super().__init__(
            encoder="0",
            model=lambda: nn.Sequential(ComputedEncoder(), nn.Linear(WIDTH, 1)),
            train_data=torch.utils.data.TensorDataset(ids.view(2 * STEPS, -1)),
            loss=lambda model, batch: (model(batch[0]) - 1).square().mean(),
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=1e-4),
        )

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        unit = 1 if psutil.MACOS else 1024
        return {"peak_bytes": unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss}


def peak_bytes(strategy: str, num_items: int, steps: int, *, saves: bool = False) -> float:
    with tempfile.TemporaryDirectory() as folder:
        options = {"out": Path(folder) / "run", "checkpoint_every": steps - 1} if saves else {}
        task = CatalogTask(num_items)
        result = gt.train(
            task, strategy=strategy, workers=2, batch=2, steps=steps, device="cpu", progress=False, **options
        )
    return result.quality.metrics["peak_bytes"]


def memory(quick: bool) -> Outputs:
    """Yield the head worker's peak resident memory, less that of a run with 100 items."""
    steps = 5 if quick else STEPS
    baselines = {saves: peak_bytes("cached_gear", 100, steps, saves=saves) for saves in (False, True)}
    yield Header("strategy", "checkpoint", "peak memory", "relative to all encodings")
    for strategy, saves in (("cached_gear", False), ("cached_gear", True), (f"cached_gear:ttl={2 * STEPS}", False)):
        nbytes = peak_bytes(strategy, NUM_ITEMS, steps, saves=saves) - baselines[saves]
        ratio = nbytes / (NUM_ITEMS * WIDTH * 4)
        yield f"`{strategy}`", "yes" if saves else "no", f"{nbytes / 1e6:.0f} MB", f"{ratio:.2f}"
