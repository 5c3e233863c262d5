"""How fast `geartrain.train` simulates a user's task: against a plain loop, and on two cores against one.

Steps above 30 ms should cost at most 1.25 times a plain loop's, and two cores should be 1.6 times as fast as one.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import Seconds, format_ms

WORKERS = 4
WARMUP_STEPS = 2

_loss_calls: list[Seconds] = []
"""The clocks at each call of the loss function, so that steps are timed without the start and the end of a run."""


@dataclass(frozen=True)
class Case:
    """A classifier and random data for it. `batch` is per worker, and `steps` is the number that is timed."""

    name: str
    model: Callable[[], nn.Module]
    data: TensorDataset
    batch: int
    steps: int


def transformer() -> nn.Module:
    layers = [nn.TransformerEncoderLayer(128, 4, 512, dropout=0.1, batch_first=True) for _ in range(2)]
    return nn.Sequential(nn.Embedding(256, 128), *layers, nn.Linear(128, 256))


def cnn(width: int) -> nn.Module:
    layers: list[nn.Module] = []
    for inputs, outputs in ((3, width), (width, 2 * width), (2 * width, 4 * width)):
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Dropout(0.1), nn.Linear(4 * width, 10))


def list_cases() -> list[Case]:
    tokens = torch.randint(256, (1024, 65))
    labels = torch.randint(10, (1024,))
    return [
        Case("transformer", transformer, TensorDataset(tokens[:, :-1], tokens[:, 1:]), batch=8, steps=4),
        Case("CNN", lambda: cnn(32), TensorDataset(torch.randn(1024, 3, 32, 32), labels), batch=24, steps=4),
        Case("small CNN", lambda: cnn(8), TensorDataset(torch.randn(1024, 3, 16, 16), labels), batch=32, steps=15),
    ]


def classification_loss(model: nn.Module, batch: Any) -> Tensor:
    _loss_calls.append(Seconds(time.perf_counter(), time.process_time()))
    inputs, labels = batch
    return F.cross_entropy(model(inputs).flatten(0, -2), labels.flatten())


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters())


def seconds_per_batch(case: Case) -> Seconds:
    """Return the mean time per batch over the last timed steps of all workers."""
    count = case.steps * WORKERS
    begin = _loss_calls[-1 - count]
    end = _loss_calls[-1]
    return Seconds((end.wall - begin.wall) / count, (end.cpu - begin.cpu) / count)


def time_plain_loop(case: Case) -> Seconds:
    torch.set_num_threads(1)
    model = case.model()
    optimizer = make_optimizer(model)
    loader = DataLoader(case.data, case.batch, sampler=[index % len(case.data) for index in range(10_000)])
    for _, batch in zip(range(WARMUP_STEPS + case.steps * WORKERS), loader, strict=False):
        optimizer.zero_grad()
        loss = classification_loss(model, batch)
        loss.backward()
        optimizer.step()
        loss.item()
    return seconds_per_batch(case)


def time_simulation(case: Case, cores: int) -> tuple[Seconds, Any]:
    """Return the time per batch, and the losses and simulated time, which must not depend on `cores`."""
    torch.set_num_threads(cores)
    result = gt.train(
        gt.Task(model=case.model, train_data=case.data, loss=classification_loss, optimizer=make_optimizer),
        strategy="ddp",
        engine="simulated",
        cluster="ethernet-10g",
        workers=WORKERS,
        batch=case.batch * WORKERS,
        steps=WARMUP_STEPS + case.steps,
    )
    return seconds_per_batch(case), (result.quality.losses, result.timing.training_time)


def simulation_speed(quick: bool) -> Outputs:
    yield Header(
        f"task, `ddp` on {WORKERS} workers",
        "step of a plain loop",
        "CPU time on one core / plain loop",
        "speed-up on two cores",
    )
    threads = torch.get_num_threads()
    try:
        for case in list_cases()[-1 if quick else 0 :]:
            plain_times = []
            overheads = []
            speedups = []
            for _ in range(1 if quick else 5):
                plain = time_plain_loop(case)
                one_core, one_core_result = time_simulation(case, 1)
                two_cores, two_cores_result = time_simulation(case, 2)
                assert two_cores_result == one_core_result, "the number of cores changed a result"
                plain_times.append(plain.cpu)
                overheads.append(one_core.cpu / plain.cpu)
                speedups.append(one_core.wall / two_cores.wall)
            ratios = [f"{statistics.median(values):.2f}" for values in (overheads, speedups)]
            yield case.name, format_ms(statistics.median(plain_times)), *ratios
    finally:
        torch.set_num_threads(threads)
