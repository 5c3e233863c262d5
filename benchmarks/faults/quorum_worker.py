"""The script that torchrun starts on each host of a `QuorumJob`. It sleeps in place of computing."""

import json
import logging
import os
import signal
import socket
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.faults.nodes import append_output_to
from geartrain.common.errors import GeartrainError
from geartrain.training.checksum import tensor_checksum
from geartrain.training.core.local_shards import local_tensor

_checksum = "-"  # of the first layer after the latest step


def begin() -> dict[str, Any]:
    """Prepare this forked process, and return the options of its host."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # it has inherited torchrun's handlers
    signal.signal(signal.SIGINT, signal.default_int_handler)
    append_output_to(Path(os.environ["CHAOS_FOLDER"], socket.gethostname()))
    logging.basicConfig(format="%(asctime)s %(message)s", force=True)
    logging.getLogger("geartrain.runtime.quorum").setLevel(logging.INFO)
    return json.loads(os.environ["CHAOS_OPTIONS"])


def log_step(number: int, checksum: str = "-") -> None:
    """Tell the `QuorumJob` of a completed step, and of the weights after it."""
    with open(Path(os.environ["CHAOS_FOLDER"], f"steps-{socket.gethostname()}"), "a") as file:
        file.write(f"{number} {time.monotonic()} {checksum}\n")


def build_model(width: int) -> nn.Module:
    return nn.Sequential(
        nn.Linear(6, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, width), nn.Linear(width, 6)
    )


def loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    return (model(batch[0]) - batch[1]).square().mean()


def build_task(width: int, step_seconds: float, float16: bool = False, **options: Any) -> gt.Task:
    """Return a task with buffers, optimizer state and a schedule, all of which a host that joins must get."""
    inputs = torch.randn(512, 6, generator=torch.Generator().manual_seed(0))

    def after_step(model: nn.Module, step: int) -> None:
        global _checksum
        _checksum = tensor_checksum(local_tensor(next(model.parameters())))[:8]
        time.sleep(step_seconds)

    return gt.Task(
        model=lambda: build_model(width),
        train_data=TensorDataset(inputs, inputs.flip(1)),
        loss=loss,
        optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.003),
        lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 50 / (50 + step)),
        after_step=after_step,
        autocast=torch.float16 if float16 else None,
        **options,
    )


def on_log(metrics: gt.StepMetrics) -> gt.Action | None:
    log_step(metrics.step, _checksum)
    stop = Path(os.environ["CHAOS_FOLDER"], "stop")
    return gt.Action.STOP if stop.exists() and metrics.step >= int(stop.read_text()) else None


if __name__ == "__main__":
    options = begin()
    task = build_task(options.pop("width", 16), options.pop("step_seconds", 0.05), **options.pop("task", {}))
    options.setdefault("log_every", 1)
    try:
        print(gt.train(task, resume=True, callbacks=on_log, **options), flush=True)
    except GeartrainError as error:
        print(f"{type(error).__name__}: {error}", flush=True)
        raise SystemExit(1) from None
