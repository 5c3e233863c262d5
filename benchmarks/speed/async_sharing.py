"""The throughput of asynchronous strategies with a straggler, against the sum of the workers' own throughputs."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.loopback_nodes import run_as_nodes
from benchmarks.common.results import Header, Outputs

STRATEGIES = ("async_sgd", "apam", "adpsgd", "pc_asgd", "dpsgd_hybrid", "ddp")
LOCAL_BATCH = 16
SECONDS_PER_BATCH = (0.25, 1.25, 0.25)
STEPS_ALONE = 6


def sleeping_task(seconds_by_rank: Sequence[float]) -> gt.Task:
    inputs = torch.randn(4096, 16, generator=torch.Generator().manual_seed(0))

    def loss(model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        if torch.is_grad_enabled():
            rank = dist.get_rank() if dist.is_initialized() else 0
            time.sleep(seconds_by_rank[rank] * len(batch[0]) / LOCAL_BATCH)
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    return gt.Task(
        model=lambda: nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4)),
        train_data=TensorDataset(inputs, inputs[:, :4].argmax(1)),
        loss=loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )


def throughput_alone(seconds: float) -> float:
    result = gt.train(sleeping_task([seconds]), workers=1, batch=LOCAL_BATCH, steps=STEPS_ALONE, progress=False)
    return LOCAL_BATCH / result.timing.step_time


def fraction_of_ideal(quick: bool) -> Outputs:
    steps = 2 if quick else 60
    workers = len(SECONDS_PER_BATCH)
    batch = workers * LOCAL_BATCH
    ideal = sum(run_as_nodes([partial(throughput_alone, seconds) for seconds in SECONDS_PER_BATCH]))
    yield Header("strategy", "ideal, samples/s", "job, samples/s", "of the ideal")
    for strategy in STRATEGIES[:1] if quick else STRATEGIES:
        task = sleeping_task(SECONDS_PER_BATCH)
        result = gt.train(task, strategy=strategy, workers=workers, batch=batch, steps=steps, progress=False)
        throughput = batch * steps / result.timing.training_time
        yield f"`{strategy}`", f"{ideal:.1f}", f"{throughput:.1f}", f"{throughput / ideal:.0%}"
