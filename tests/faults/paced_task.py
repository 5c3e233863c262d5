"""A task that logs what each worker sees in each step, and that is slow until the file `hurry` exists."""

import itertools
import json
import os
import socket
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import IterableDataset, TensorDataset

import geartrain as gt
from geartrain.engines.launch.control_plane import coordination_log_prefix
from geartrain.training.core.control_plane import PROGRESS_LOG_NAME

NUM_SAMPLES = 96
STEP_SECONDS = 0.2
SLOW_AFTER_STEPS = 120  # so that the training outlasts the events on a busy machine too

seen = {}


def loss(model, batch):
    if dist.is_initialized() and "PACED_TASK_FAILS" in os.environ:
        raise OSError("this host has no data")
    indices, inputs = batch
    if not inputs.is_meta:
        seen.update(samples=indices.tolist(), weights=model.weight.sum().item())
    return (model(inputs) - inputs).square().mean()


def log_step(model, step):
    if not dist.is_initialized():
        return
    folder = Path(os.environ["PACED_TASK_FOLDER"])
    entry = {"host": socket.gethostname(), "pid": os.getpid(), "step": step + 1, "time": time.monotonic(), **seen}
    with (folder / "steps.jsonl").open("a") as file:
        file.write(json.dumps(entry) + "\n")
    request = folder / f"reserve-{socket.gethostname()}"
    if request.exists():
        request.unlink()
        store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        assert dist.PrefixStore(coordination_log_prefix(PROGRESS_LOG_NAME), store).add("count", 1) > 1
    if not (folder / "hurry").exists():
        time.sleep(STEP_SECONDS if step < SLOW_AFTER_STEPS else 2.0)


features = torch.randn(NUM_SAMPLES, 4, generator=torch.Generator().manual_seed(0))


class ShardedStream(IterableDataset):
    """A stream that shards itself by rank, and never repeats a sample."""

    def __iter__(self):
        rank, size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        for index in itertools.count(rank, size):
            yield torch.tensor(index), features[index % NUM_SAMPLES]


dataset = TensorDataset(torch.arange(NUM_SAMPLES), features)
task = gt.Task(
    model=lambda: nn.Linear(4, 4),
    train_data=ShardedStream() if "PACED_TASK_STREAMS" in os.environ else dataset,
    loss=loss,
    optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.001),
    after_step=log_step,
)
