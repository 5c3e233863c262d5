"""The host memory of an elastic node that saves a checkpoint, beyond the weights, gradients and moments of AdamW.

Two nodes train on the CPU, where all of a strategy's state is in host memory. The figure is the growth of the larger
peak resident size between two sizes of the model, so that it leaves out what PyTorch itself needs.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import resource
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import torch
import torch.distributed.checkpoint  # before the nodes are forked
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from geartrain.trainer.train import train

STRATEGIES = (
    "ddp",  # the first three are the exchanges of `auto`
    "ddp:codec=int4",
    "ddp:codec=int4,delay=1",
    "local_sgd:period=4",
    "local_sgd:period=4,fragments=4,split_tensors=true,delay=1,codec=int2",
)
SIZES = (5_000_000, 30_000_000)
STEPS = 6
SAVE_STEP = 5
BATCH = 8
LAYERS = 48
WIDTH = 256
PLAIN_BYTES = 16


class Heads(nn.Module):
    def __init__(self, numel: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, numel // LAYERS // WIDTH, bias=False) for _ in range(LAYERS))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return torch.stack([layer(inputs).square().mean() for layer in self.layers]).mean()


def peak_bytes_of_node(index: int, invite: str, folder: Path, strategy: str, numel: int) -> int:
    os.environ.update(GEARTRAIN_JOIN=invite, GEARTRAIN_MAIN=str(int(index == 0)))
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    task = gt.Task(
        model=lambda: Heads(numel),
        train_data=TensorDataset(torch.randn(STEPS * BATCH, WIDTH, generator=torch.Generator().manual_seed(0))),
        loss=lambda model, batch: model(batch[0]),
        optimizer=lambda model: torch.optim.AdamW(model.parameters()),
    )
    out = folder / f"node-{index}"
    train(task, strategy=strategy, steps=STEPS, batch=BATCH, out=out, checkpoint_every=SAVE_STEP, progress=False)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def peak_bytes(strategy: str, numel: int) -> int:
    with (
        tempfile.TemporaryDirectory() as name,
        gt.serve("127.0.0.1:0", Path(name, "server"), min_nodes=2) as server,
        ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as pool,
    ):
        arguments = (server.invite.encode(), Path(name), strategy, numel)
        nodes = [pool.submit(peak_bytes_of_node, index, *arguments) for index in range(2)]
        return max(node.result() for node in nodes)


def extra_bytes(strategy: str) -> float:
    """Return the bytes per parameter beyond those of plain training."""
    small, large = (peak_bytes(strategy, numel) for numel in SIZES)
    return (large - small) / (SIZES[1] - SIZES[0]) - PLAIN_BYTES


def bytes_per_parameter(quick: bool) -> Outputs:
    yield Header("strategy", "extra bytes per parameter")
    for strategy in STRATEGIES[:1] if quick else STRATEGIES:
        yield f"`{strategy}`", f"{extra_bytes(strategy):.0f}"
