"""Trains a transformer of 3.3M parameters with a hand-written loop and with `gt.train`, under torchrun.

Usage: training_script.py FOLDER STRATEGY STEPS SIDE..., where a side is `pytorch`, `geartrain` or `geartrain-logged`.
Rank 0 writes the step time and the final loss of each side to FOLDER/results.json.
"""

from __future__ import annotations

import gc
import itertools
import json
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

BATCH = 8
SEQ_LEN = 64
HIDDEN_SIZE = 256
VOCAB_SIZE = 256
WARMUP_STEPS = 4
LOG_EVERY = 10


class SmallTransformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCAB_SIZE, HIDDEN_SIZE)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(HIDDEN_SIZE, 4, 4 * HIDDEN_SIZE, dropout=0.0, batch_first=True) for _ in range(4)
        )
        self.head = nn.Linear(HIDDEN_SIZE, VOCAB_SIZE)

    def forward(self, tokens: Tensor) -> Any:
        hidden = self.embedding(tokens)
        for layer in self.layers:
            hidden = layer(hidden)
        return self.head(hidden.flatten(0, 1))


class TimedLoss:
    """A loss function that records when it is called, so that a step includes everything that either loop does."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def __call__(self, model: nn.Module, batch: list[Tensor]) -> Tensor:
        if torch.is_grad_enabled():  # not in the checks after training
            self.times.append(time.perf_counter())
        return nn.functional.cross_entropy(model(batch[0]), batch[0].flatten())

    def step_time(self, steps: int) -> float:
        """Return the median, over periods of `LOG_EVERY` steps, of the mean. Each has one step that logs."""
        times = self.times[-steps:][WARMUP_STEPS::LOG_EVERY]  # `gt.train` tries the task out before it trains
        return statistics.median(end - begin for begin, end in itertools.pairwise(times)) / LOG_EVERY


def make_data(steps: int) -> TensorDataset:
    generator = torch.Generator().manual_seed(0)
    return TensorDataset(torch.randint(VOCAB_SIZE, (steps * BATCH, SEQ_LEN), generator=generator))


def train_with_pytorch(strategy: str, steps: int) -> tuple[float, float]:
    """Return the seconds per step and the final loss."""
    torch.manual_seed(0)
    model: Any = SmallTransformer()
    data = make_data(steps)
    workers = dist.get_world_size()
    sampler = DistributedSampler(data, shuffle=False)
    if strategy == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        from torch.distributed.fsdp import fully_shard  # a DDP script would not pay for its memory

        mesh = dist.init_device_mesh("cpu", (workers,))
        for module in (*model.layers, model):
            fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters())
    timed_loss = TimedLoss()
    for batch in DataLoader(data, BATCH // workers, sampler=sampler):
        loss = timed_loss(model, batch)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    dist.all_reduce(loss.detach())
    return timed_loss.step_time(steps), loss.item() / workers


def train_with_geartrain(strategy: str, steps: int, **options: Any) -> tuple[float, float]:
    """Return the seconds per step and the final loss."""
    import geartrain as gt

    timed_loss = TimedLoss()
    task = gt.Task(
        model=SmallTransformer,
        train_data=make_data(steps),
        shuffle=False,
        loss=timed_loss,
        optimizer=lambda model: torch.optim.AdamW(model.parameters()),
        max_grad_norm=1.0,
    )
    result = gt.train(task, strategy=strategy, batch=BATCH, steps=steps, log_every=LOG_EVERY, **options)
    return timed_loss.step_time(steps), result.quality.losses[steps]


def main(folder: Path, strategy: str, steps: int, sides: list[str]) -> None:
    if "pytorch" in sides:
        dist.init_process_group("gloo")
    results = []
    for index, side in enumerate(sides):
        if side == "pytorch":
            results.append(train_with_pytorch(strategy, steps))
        elif side == "geartrain":
            results.append(train_with_geartrain(strategy, steps))
        else:
            results.append(train_with_geartrain(strategy, steps, out=folder / str(index), log_to="tensorboard"))
        # If DDP outlived the group, its destructor would join gloo's threads while holding the GIL, which can deadlock.
        gc.collect()
    if os.environ.get("RANK", "0") == "0":
        (folder / "results.json").write_text(json.dumps(results))
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), sys.argv[4:])
