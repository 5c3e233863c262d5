"""A task that logs its steps beside this file, and is slow until the file `hurry` is there."""

import time
from pathlib import Path

import torch
import torch.distributed as dist

import geartrain as gt

FOLDER = Path(__file__).absolute().parent


def log_step(model, step):
    if dist.is_initialized() and dist.get_rank() == 0:
        with (FOLDER / "steps").open("a") as file:
            print(step, dist.get_world_size(), file=file)
        if not (FOLDER / "hurry").exists():
            time.sleep(0.2)


task = gt.Task(
    model=lambda: torch.nn.Linear(2, 2),
    train_data=torch.utils.data.TensorDataset(torch.ones(64, 2)),
    loss=lambda model, batch: model(batch[0]).square().mean(),
    optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.001),
    after_step=log_step,
)
