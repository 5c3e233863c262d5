"""Growth of a worker's resident memory during a long `gt.train`, on two CPU processes."""

from __future__ import annotations

import gc
import os
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs


def build_model() -> nn.Module:
    return nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8)) for _ in range(4)))


def resident_bytes(strategy: str, first: int, last: int) -> tuple[int, int]:
    """Return the resident memory of worker 0 in the steps `first` and `last`."""
    with tempfile.TemporaryDirectory() as folder:
        calls = [0]

        def loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
            if dist.is_initialized() and dist.get_rank() == 0:
                calls[0] += 1
                if calls[0] in (first, last):
                    gc.collect()
                    pages = int(Path("/proc/self/statm").read_text().split()[1])
                    Path(folder, str(calls[0])).write_text(str(pages * os.sysconf("SC_PAGE_SIZE")))
            output: Tensor = model(batch[0])
            return output.square().mean()

        task = gt.Task(
            model=build_model,
            train_data=TensorDataset(torch.ones(8, 8)),
            loss=loss,
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.001),
        )
        out = Path(folder, "run")
        gt.train(task, strategy=strategy, workers=2, batch=2, steps=last, out=out, checkpoint_every=first // 4)
        return int(Path(folder, str(first)).read_text()), int(Path(folder, str(last)).read_text())


def growth(quick: bool) -> Outputs:
    first, last = (100, 300) if quick else (2000, 20000)
    yield Header("strategy", f"MB in step {first:,}", f"MB in step {last:,}", "growth (target: under 1 %)")
    for strategy in ("ddp",) if quick else ("ddp", "fsdp"):
        before, after = resident_bytes(strategy, first, last)
        yield f"`{strategy}`", f"{before / 1e6:.1f}", f"{after / 1e6:.1f}", f"{100 * (after / before - 1):.2f} %"
