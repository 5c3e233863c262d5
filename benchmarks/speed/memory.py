"""Growth of resident memory during a long `gt.train` on two CPU processes, with checkpoints and evaluations.

It should stay under 1 %.
"""

from __future__ import annotations

import gc
import json
import os
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs

BLOCKS_BY_STRATEGY = {"ddp": 4, "fsdp": 1}  # each block of fsdp adds three collectives, and minutes to the run


def build_model(num_blocks: int) -> nn.Module:
    return nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(num_blocks)))


def resident_bytes(pid: int) -> int:
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def measure(strategy: str, first: int, last: int) -> list[dict[str, int]]:
    """Return the resident bytes of worker 0 and of the calling process, in the steps `first` and `last`."""
    caller = os.getpid()
    num_blocks = BLOCKS_BY_STRATEGY[strategy]
    with tempfile.TemporaryDirectory() as folder:
        calls = [0]

        def loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
            if model.training and dist.is_initialized() and dist.get_rank() == 0:
                calls[0] += 1
                if calls[0] in (first, last):
                    gc.collect()
                    sample = {"worker 0": resident_bytes(os.getpid()), "caller": resident_bytes(caller)}
                    Path(folder, str(calls[0])).write_text(json.dumps(sample))
            output: Tensor = model(batch[0])
            return output.square().mean()

        data = TensorDataset(torch.ones(8, 8))
        task = gt.Task(
            model=lambda: build_model(num_blocks),
            train_data=data,
            eval_data=data,
            loss=loss,
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.001),
        )
        interval = first // 4
        gt.train(
            task,
            strategy=strategy,
            workers=2,
            batch=2,
            steps=last,
            out=Path(folder, "run"),
            checkpoint_every=interval,
            evaluate_every=interval,
        )
        return [json.loads(Path(folder, str(step)).read_text()) for step in (first, last)]


def growth(quick: bool) -> Outputs:
    first, last = (100, 300) if quick else (2000, 20000)
    yield Header("strategy", "blocks", "process", f"MB in step {first:,}", f"MB in step {last:,}", "growth")
    for strategy in ("ddp",) if quick else BLOCKS_BY_STRATEGY:
        before, after = measure(strategy, first, last)
        for process in before:
            yield (
                f"`{strategy}`",
                str(BLOCKS_BY_STRATEGY[strategy]),
                process,
                f"{before[process] / 1e6:.1f}",
                f"{after[process] / 1e6:.1f}",
                f"{100 * (after[process] / before[process] - 1):.2f} %",
            )
