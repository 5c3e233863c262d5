"""A task whose worker 1 injects the fault named in $FAULT in its third forward pass, independently of timing."""

import os
import signal
import time
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from torch.utils.data import TensorDataset

import geartrain as gt

calls = []


def inject(fault):
    rank = psutil.Process()
    host = rank.parent().parent()  # the fork server is in between
    kind, _, name = fault.partition(" ")
    signum = signal.Signals[name]
    if kind in ("command", "hang"):
        host.send_signal(signum)
    elif kind == "rank":
        rank.send_signal(signum)
    elif kind == "group":
        os.killpg(host.pid, signum)
    elif kind == "all":
        others = [process for process in host.children(recursive=True) if process != rank]
        for process in (host, *others, rank):
            process.send_signal(signum)
    if kind == "hang":
        Path("hanging").touch()
        time.sleep(1000)


def loss(model, batch):
    fault = os.environ.get("FAULT")
    if fault and dist.is_initialized():
        calls.append(None)
        if dist.get_rank() == 0:
            Path("calls").write_text(str(len(calls)))
        if len(calls) == 3 and dist.get_rank() == 1 and not Path("injected").exists():
            Path("injected").touch()
            inject(fault)
        if len(calls) >= 3:
            time.sleep(float(os.environ.get("STEP_SECONDS", "1")))  # the run must outlast the fault's effect
    return (model(batch[0]) - batch[1]).square().mean()


data = torch.randn(2, 60, 4, generator=torch.Generator().manual_seed(0))
task = gt.Task(
    model=lambda: torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 4)),
    train_data=TensorDataset(*data),
    loss=loss,
    optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.01),
    loader_workers=int(os.environ.get("LOADER_WORKERS", "0")),
)
