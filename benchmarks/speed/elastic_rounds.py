"""The time of a `ddp` step of a tiny model in an elastic job, where the round's latency is all that counts.

Each node is a forked process that calls `gt.train`. All of them reach the server over one delayed link.
"""

from __future__ import annotations

import importlib
import logging
import multiprocessing
import statistics
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from itertools import pairwise

import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.wan import ROUTER, ROUTER_ADDRESS, Wan
from benchmarks.faults.nodes import preload_modules

NODE_COUNTS = (2, 4, 8, 16, 32)
ROUND_TRIP_SECONDS = 0.08
WARM_UP_STEPS = 4
TIMEOUT_SECONDS = 120


def _train(invite: str, steps: int, is_main: bool) -> tuple[float, float]:
    """Return the median seconds of a step on this node, and the mean CPU seconds."""
    times = []
    cpu_times = []

    def after_step(model: nn.Module, step: int) -> None:
        times.append(time.monotonic())
        cpu_times.append(time.process_time())

    inputs = torch.randn(1024, 32, generator=torch.Generator().manual_seed(0))
    task = gt.Task(
        model=lambda: nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 32)),
        train_data=TensorDataset(inputs, inputs.flip(1)),
        loss=lambda model, batch: nn.functional.mse_loss(model(batch[0]), batch[1]),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
        after_step=after_step,
    )
    gt.train(task, strategy="ddp", workers=1, batch=256, steps=WARM_UP_STEPS + steps, join=invite, main=is_main)
    durations = [end - start for start, end in pairwise(times[-steps - 1 :])]
    return statistics.median(durations), (cpu_times[-1] - cpu_times[-steps - 1]) / steps


def _measure(num_nodes: int, steps: int) -> tuple[float, float]:
    """Return the seconds of a step, and the CPU seconds that it takes on one node."""
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    with ExitStack() as stack:
        wan = stack.enter_context(Wan())
        wan.add("nodes", delay=ROUND_TRIP_SECONDS / 4)
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        start_server = partial(gt.serve, f"{ROUTER_ADDRESS}:0", folder, min_nodes=num_nodes)
        server = stack.enter_context(wan.call(ROUTER, start_server))

        def run_node(index: int) -> None:
            wan.enter("nodes")
            logging.getLogger("geartrain").setLevel(logging.ERROR)
            results.put(_train(str(server.invite_path), steps, is_main=index == 0))

        for index in range(num_nodes):
            process = context.Process(target=run_node, args=(index,))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        seconds, cpu_seconds = zip(*(results.get(timeout=TIMEOUT_SECONDS) for _ in range(num_nodes)), strict=True)
    return statistics.median(seconds), statistics.mean(cpu_seconds)


def step_times(quick: bool) -> Outputs:
    importlib.import_module("geartrain.elastic.node")  # once, instead of in each node
    preload_modules()
    yield Header("nodes", "step, ms", "in round trips", "target", "CPU time per node and step, ms")
    for num_nodes in NODE_COUNTS[:1] if quick else NODE_COUNTS:
        seconds, cpu_seconds = _measure(num_nodes, 3 if quick else 15)
        target = 5 if num_nodes == 8 else ""
        yield (
            num_nodes,
            f"{seconds * 1e3:.0f}",
            f"{seconds / ROUND_TRIP_SECONDS:.1f}",
            target,
            f"{cpu_seconds * 1e3:.0f}",
        )
