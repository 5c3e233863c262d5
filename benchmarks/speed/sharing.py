"""The throughput of an elastic job against the sum of its nodes' own throughputs."""

from __future__ import annotations

import tempfile
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.loopback_nodes import run_as_nodes
from benchmarks.common.results import Header, Outputs

BATCH = 64
STRATEGIES = ("ddp", "diloco:period=20")
SPEEDS = ((1, 1), (5, 5, 1))
STEPS_ALONE = 5
WARMUP_STEPS = 4


@dataclass(frozen=True)
class Throughput:
    """Samples per second of a whole training, and after its `WARMUP_STEPS`."""

    overall: float
    steady: float


def sleeping_task(samples_per_second: float) -> gt.Task:
    inputs = torch.randn(4096, 16, generator=torch.Generator().manual_seed(0))

    def loss(model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        if torch.is_grad_enabled():
            time.sleep(len(batch[0]) / samples_per_second)
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    return gt.Task(
        model=lambda: nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4)),
        train_data=TensorDataset(inputs, inputs[:, :4].argmax(1)),
        loss=loss,
        optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.01),
    )


def measure(task: gt.Task, batch: int, steps: int, **options: object) -> Throughput:
    timing = gt.train(task, batch=batch, steps=steps, **options).timing
    steady_seconds = timing.training_time - timing.loss_times[WARMUP_STEPS]
    return Throughput(batch * steps / timing.training_time, batch * (steps - WARMUP_STEPS) / steady_seconds)


def run_node(speed: float, strategy: str, steps: int, invite: Path, is_main: bool) -> tuple[Throughput, Throughput]:
    """Train alone while the other nodes do, and then with them."""
    task = sleeping_task(speed)
    alone = measure(task, round(speed), STEPS_ALONE)
    return alone, measure(task, BATCH, steps, strategy=strategy, join=invite, main=is_main)


def fraction_of_ideal(quick: bool) -> Outputs:
    steps = 6 if quick else 60
    yield Header("strategy", "speeds", "ideal, samples/s", "job, samples/s", "of the ideal", "after step 4")
    for strategy in STRATEGIES[:1] if quick else STRATEGIES:
        for ratios in SPEEDS[:1] if quick else SPEEDS:
            speeds = [BATCH * ratio / sum(ratios) for ratio in ratios]  # an ideal step takes a second
            with (
                tempfile.TemporaryDirectory() as folder,
                gt.serve("127.0.0.1:0", folder, min_nodes=len(speeds)) as server,
            ):
                nodes = [
                    partial(run_node, speed, strategy, steps, server.invite_path, index == 0)
                    for index, speed in enumerate(speeds)
                ]
                results = run_as_nodes(nodes)
            ideal = sum(alone.steady for alone, _ in results)
            overall = min(job.overall for _, job in results)
            steady = min(job.steady for _, job in results)
            label = ":".join(map(str, ratios))
            yield (
                f"`{strategy}`",
                label,
                f"{ideal:.1f}",
                f"{overall:.1f}",
                f"{overall / ideal:.0%}",
                f"{steady / ideal:.0%}",
            )
