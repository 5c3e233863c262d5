"""Measure how long a checkpoint holds up `gt.train`, in the background and blocking, on two CPU processes.

A stall lasts from the task's `after_step` to its next forward pass, on the slower worker.
In the background, it should be at most a third as long.
"""

from __future__ import annotations

import itertools
import json
import os
import statistics
import tempfile
import time
from pathlib import Path
from unittest import mock

import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import format_ms

WORKERS = 2
NUM_LAYERS = 16


class StepClock:
    """Records when each step ends and the next begins. Each worker writes its times to `folder` at the end."""

    def __init__(self, folder: Path, steps: int) -> None:
        self._folder = folder
        self._steps = steps
        self._caller = os.getpid()  # whose preflight check does not count
        self._ends: list[float] = []
        self._pauses: list[float] = []

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        if len(self._pauses) < len(self._ends):
            self._pauses.append(time.perf_counter() - self._ends[-1])
        loss: torch.Tensor = (model(batch[0]) - batch[0]).square().mean()
        return loss

    def after_step(self, model: nn.Module, step: int) -> None:
        if os.getpid() == self._caller:
            return
        self._ends.append(time.perf_counter())
        if len(self._ends) == self._steps:
            (self._folder / f"times-{os.getpid()}.json").write_text(json.dumps([self._ends, self._pauses]))


def time_intervals(
    strategy: str, width: int, every: int, count: int, *, background: bool
) -> tuple[float, list[list[float]]]:
    """Return the median stall, and the step times of `count` intervals, each of which starts with a checkpoint."""
    steps = (count + 1) * every
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        clock = StepClock(folder, steps)
        task = gt.Task(
            model=lambda: nn.Sequential(*(nn.Linear(width, width) for _ in range(NUM_LAYERS))),
            train_data=TensorDataset(torch.randn(64, width)),
            loss=clock.loss,
            optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=1e-5),
            after_step=clock.after_step,
        )
        gt.train(
            task,
            strategy=strategy,
            workers=WORKERS,
            batch=16,
            steps=steps,
            out=folder / "run",
            checkpoint_every=every,
            background_checkpoints=background,
            progress=False,
        )
        by_worker = [json.loads(path.read_text()) for path in folder.glob("times-*.json")]
    ends = [max(times) for times in zip(*(worker[0] for worker in by_worker), strict=True)]
    pauses = [max(times) for times in zip(*(worker[1] for worker in by_worker), strict=True)]
    seconds = [end - begin for begin, end in itertools.pairwise(ends[every - 1 :])]
    intervals = [seconds[start : start + every] for start in range(0, len(seconds), every)]
    return statistics.median(pauses[every - 1 :: every]), intervals


def stalls(quick: bool) -> Outputs:
    width, every, count = (16, 2, 1) if quick else (1024, 10, 3)
    yield Header("strategy", "step", "blocking stall", "background stall", "ratio", "time lost in the background")
    for strategy in ("ddp",) if quick else ("ddp", "fsdp"):
        with mock.patch.dict(os.environ, CUDA_VISIBLE_DEVICES=""):
            blocking_stall, blocking = time_intervals(strategy, width, every, count, background=False)
            background_stall, background = time_intervals(strategy, width, every, count, background=True)
        step = statistics.median(itertools.chain.from_iterable(interval[1:] for interval in blocking))
        lost = statistics.median(sum(interval) for interval in background) - every * step
        times = [format_ms(seconds) for seconds in (step, blocking_stall, background_stall)]
        yield f"`{strategy}`", *times, f"{background_stall / blocking_stall:.2f}", format_ms(max(lost, 0.0))
