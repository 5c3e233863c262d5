"""Compare the step time of `gt.train` with one worker to that of a plain loop, on two cores.

The two take turns after every step, so that other load on the host slows both alike. Their final losses must agree.
Our step should take at most 1.05 times as long.
"""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Iterator

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import format_ms
from benchmarks.speed.training_script import BATCH, WARMUP_STEPS, SmallTransformer, make_data

THREADS = 2


def compute_loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    return nn.functional.cross_entropy(model(batch[0]), batch[0].flatten())


def plain_loop(steps: int) -> Iterator[float]:
    """Yield the loss after each step."""
    torch.manual_seed(0)
    model = SmallTransformer()
    optimizer = torch.optim.AdamW(model.parameters())
    for batch in DataLoader(make_data(steps), BATCH):
        loss = compute_loss(model, batch)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        yield loss.item()


class TakeTurns(gt.Callback):
    """Takes a step of the plain loop after each of `gt.train`, and times both."""

    def __init__(self, steps: int) -> None:
        self.train_seconds: list[float] = []
        self.plain_seconds: list[float] = []
        self.plain_loss = math.nan
        self._loop = plain_loop(steps)
        self._end = time.perf_counter()

    def on_step(self, step: int) -> None:
        assert torch.get_num_threads() == THREADS
        start = time.perf_counter()
        self.train_seconds.append(start - self._end)
        self.plain_loss = next(self._loop)
        self._end = time.perf_counter()
        self.plain_seconds.append(self._end - start)


def step_times(quick: bool) -> Outputs:
    steps = WARMUP_STEPS + (1 if quick else 150)
    task = gt.Task(
        model=SmallTransformer,
        train_data=make_data(steps),
        shuffle=False,
        loss=compute_loss,
        optimizer=lambda model: torch.optim.AdamW(model.parameters()),
    )
    turns = TakeTurns(steps)
    previous_threads = torch.get_num_threads()
    torch.set_num_threads(THREADS)
    try:
        result = gt.train(task, workers=1, device="cpu", batch=BATCH, steps=steps, callbacks=turns, progress=False)
    finally:
        torch.set_num_threads(previous_threads)
    assert math.isclose(result.quality.losses[steps], turns.plain_loss, rel_tol=1e-3)
    ours = turns.train_seconds[WARMUP_STEPS:]
    plain = turns.plain_seconds[WARMUP_STEPS:]
    ratio = statistics.median(first / second for first, second in zip(ours, plain, strict=True))
    yield Header("threads", "`gt.train`", "PyTorch loop", "median ratio")
    yield str(THREADS), format_ms(statistics.median(ours)), format_ms(statistics.median(plain)), f"{ratio:.2f}"
