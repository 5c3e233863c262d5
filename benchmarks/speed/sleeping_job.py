"""A training script with a model of a real size, whose forward and backward passes sleep, as a host does for its GPU.

The gradients, the optimizer and all traffic are real. Each node is a forked process with its own link to a router.
"""

from __future__ import annotations

import importlib
import logging
import multiprocessing
import os
import random
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

import geartrain as gt
from benchmarks.common.wan import ROUTER, ROUTER_ADDRESS, Wan
from benchmarks.faults.nodes import preload_modules
from geartrain.network.direct_links import DIRECT_LINKS_VARIABLE

BATCH = 96
NUM_LAYERS = 48

_COLUMNS = 256
_TIMEOUT_SECONDS = 600


@dataclass(frozen=True, kw_only=True)
class SleepingJob:
    """One run.

    Attributes:
        method: The strategy.
        millions: The number of trained parameters.
        seconds: How long forward and backward take for the whole batch.
        mbit: The bandwidth of each node's link in each direction, or None for no limit.
        round_trip: Seconds from one node to another and back.
    """

    method: str
    millions: float
    seconds: float
    steps: int
    num_nodes: int = 1
    mbit: float | None = None
    round_trip: float = 0.0


class _SleepingLayer(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight: Tensor, noise: Tensor, seconds: float) -> Tensor:
        ctx.shape = weight.shape
        ctx.noise = noise
        ctx.seconds = seconds
        time.sleep(seconds / 3)
        return inputs.clone()

    @staticmethod
    def backward(ctx: Any, output_gradient: Tensor) -> tuple[Tensor, Tensor, None, None]:
        deadline = time.monotonic() + ctx.seconds * 2 / 3
        numel = ctx.shape.numel()
        offset = random.randrange(numel)  # which an audit can repeat on another node
        gradient = ctx.noise[offset : offset + numel].view(ctx.shape).clone()
        time.sleep(max(0.0, deadline - time.monotonic()))
        return output_gradient, gradient, None, None


class SleepingModel(nn.Module):
    """Equal matrices with random gradients. Its time is proportional to the number of samples."""

    def __init__(self, millions: float, seconds: float) -> None:
        super().__init__()
        rows = round(millions * 1e6 / NUM_LAYERS / _COLUMNS)
        self.weights = nn.ParameterList(torch.ones(rows, _COLUMNS) for _ in range(NUM_LAYERS))
        self._noise = torch.randn(2 * rows * _COLUMNS)
        self._seconds_per_sample_and_layer = seconds / BATCH / NUM_LAYERS

    def forward(self, inputs: Tensor) -> Tensor:
        for weight in self.weights:
            inputs = _SleepingLayer.apply(inputs, weight, self._noise, self._seconds_per_sample_and_layer * len(inputs))
        return inputs.mean()


def create_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), fused=True)


def _train(job: SleepingJob, rank: int, invite: str, times: Tensor) -> None:
    """Write this node's start, and the end of each step in which it takes part, into `times`."""
    torch.manual_seed(0)
    model = SleepingModel(job.millions, job.seconds)
    optimizer = create_optimizer(model)
    times[0] = time.monotonic()
    ctx = gt.init(join=invite, main=rank == 0)
    with gt.attach(model, optimizer, strategy=job.method, ctx=ctx) as attached:
        for step in attached.steps(job.steps, batch_size=BATCH):
            optimizer.zero_grad()
            model(torch.ones(len(attached.share), 1)).backward()
            optimizer.step()
            times[1 + step] = time.monotonic()


def run(job: SleepingJob) -> list[float]:
    """Return the seconds of each step. The first includes the start, for which an elastic job waits for all its nodes.

    A step ends when the last node has taken it. With look-ahead, the first node can be most of a step ahead.

    Raises:
        RuntimeError: If a node fails before the first one has finished.
    """
    importlib.import_module("geartrain.elastic.node")  # once, instead of in each node
    preload_modules()
    context = multiprocessing.get_context("fork")
    times = torch.zeros(job.num_nodes, 1 + job.steps, dtype=torch.float64).share_memory_()
    with ExitStack() as stack:
        wan = stack.enter_context(Wan())
        for rank in range(job.num_nodes):
            wan.add(f"node-{rank}", delay=job.round_trip / 4, mbit=job.mbit)
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        start_server = partial(gt.serve, f"{ROUTER_ADDRESS}:0", folder, min_nodes=job.num_nodes)
        invite = str(stack.enter_context(wan.call(ROUTER, start_server)).invite_path)

        def run_node(rank: int) -> None:
            wan.enter(f"node-{rank}")
            os.environ[DIRECT_LINKS_VARIABLE] = "0"  # predictions are for the relay
            logging.getLogger("geartrain").setLevel(logging.INFO if rank == 0 else logging.ERROR)
            _train(job, rank, invite, times[rank])

        processes = [context.Process(target=run_node, args=(rank,)) for rank in range(job.num_nodes)]
        for process in processes:
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while processes[0].exitcode != 0:
            if any(process.exitcode for process in processes) or time.monotonic() > deadline:
                raise RuntimeError(f"{job} has failed or timed out")
            time.sleep(0.2)
    return times.amax(dim=0).diff().tolist()
