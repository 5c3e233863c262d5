"""Predicted steps of the strategies that overlap communication, against their own code on simulated GPUs."""

from __future__ import annotations

import contextlib
import io
import re
import sys
import tempfile
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain
from benchmarks.common.results import Header, Outputs

GPU = "t4"
WORKERS = 2
BATCH = 1024
WIDTH = 1024
STEPS = 8
BUCKET = "bucket_size=4.2MB"
STRATEGIES = (
    f"ddp:{BUCKET},overlap=false",
    f"ddp:{BUCKET}",
    f"ddp:{BUCKET},exchange=ring",
    f"dear:{BUCKET}",
    "bytescheduler:partition_size=4.2MB",
    "mg_wfbp",
    "pipe_sgd",
    "fsdp",
    *(f"{name}:{BUCKET}" for name in ("adascale", "gtop_k", "top_k", "powersgd", "qsgd", "sign_sgd", "terngrad")),
    *(f"{name}:period=2" for name in ("cocod_sgd", "dasgd", "dreamddp")),
    "streaming_diloco:period=4,fragments=2",
)


def _loss(model: nn.Module, batch: Any) -> Any:
    return model(batch[0]).square().mean()


def _make_task() -> geartrain.Task:
    return geartrain.Task(
        model=lambda: nn.Sequential(*[nn.Linear(WIDTH, WIDTH) for _ in range(6)]),
        train_data=TensorDataset(torch.randn(BATCH, WIDTH, generator=torch.Generator().manual_seed(0))),
        loss=_loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
    )


def step_times(quick: bool) -> Outputs:
    task = _make_task()
    yield Header("strategy", "predicted, ms", "simulated GPUs, ms", "difference")
    for strategy in STRATEGIES[:1] if quick else STRATEGIES:
        (prediction,) = geartrain.predict(task=task, strategies=strategy, gpu=GPU, workers=WORKERS, batch=BATCH)
        output = io.StringIO()
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), contextlib.redirect_stdout(output):
            geartrain.simulate(__file__, [strategy], gpu=GPU, workers=WORKERS, repeatable=True)
        simulated = float(re.findall(r"step time (\S+)", output.getvalue())[0])
        difference = simulated / prediction.step_time - 1
        yield f"`{strategy}`", f"{prediction.step_time * 1e3:.2f}", f"{simulated * 1e3:.2f}", f"{difference:+.0%}"


if __name__ == "__main__":
    result = geartrain.train(_make_task(), strategy=sys.argv[1], steps=STEPS, batch=BATCH, evaluate=False)
    print("step time", result.step_time)
