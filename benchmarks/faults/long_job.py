"""One elastic job of 10,000 rounds on eight nodes, and what its processes hold on to meanwhile.

The model is tiny, so a round costs little but the protocol. Each node is a forked process on loopback.
"""

from __future__ import annotations

import importlib
import logging
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import psutil
import torch
from torch import nn

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.faults.nodes import preload_modules

NUM_NODES = 8
NUM_ROUNDS = 10_000

_STALL_SECONDS = 120


@dataclass(frozen=True, kw_only=True)
class Usage:
    """What a job holds after some rounds. Pairs are for the main node, and the largest of the other nodes.

    Attributes:
        rounds: Those in which every node has taken part.
        memory: The resident bytes.
        objects: The blocks that Python's allocator has given out, which show a small leak sooner.
        disk: The bytes of the pool's folder and of the nodes' working and temporary folder.
    """

    rounds: int
    memory: tuple[int, int]
    objects: tuple[int, int]
    descriptors: tuple[int, int]
    threads: tuple[int, int]
    server_memory: int
    server_descriptors: int
    disk: int


def _train(rank: int, num_rounds: int, invite: str, folder: str, counters: np.ndarray) -> None:
    """Keep this node's rounds and objects in `counters`."""
    os.chdir(folder)
    os.environ["TMPDIR"] = tempfile.tempdir = folder
    logging.getLogger("geartrain").setLevel(logging.WARNING if rank == 0 else logging.ERROR)
    torch.manual_seed(0)
    model = nn.Linear(4, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    with gt.attach(model, optimizer, strategy="ddp", ctx=gt.init(join=invite, main=rank == 0)) as job:
        for _ in job.steps(10 * num_rounds, batch_size=1024):  # the caller ends it
            optimizer.zero_grad()
            model(torch.randn(len(job.share), 4)).square().mean().backward()
            optimizer.step()
            counters[0] += 1
            if counters[0] % 10 == 0:
                counters[1] = sys.getallocatedblocks()


def watch(num_nodes: int, num_rounds: int, num_samples: int) -> Iterator[Usage]:
    """Run the job, and yield its usage at even intervals. Raises `RuntimeError` if a node fails or stalls."""
    importlib.import_module("geartrain.elastic.node")  # once, instead of in each node
    preload_modules()
    counters = torch.zeros(num_nodes, 2, dtype=torch.int64).share_memory_()
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        server = stack.enter_context(gt.serve("127.0.0.1:0", Path(folder, "pool"), min_nodes=num_nodes))
        children = []
        for rank in range(num_nodes):
            arguments = (rank, num_rounds, str(server.invite_path), folder, counters[rank].numpy())
            children.append(multiprocessing.get_context("fork").Process(target=_train, args=arguments))
            children[-1].start()
            stack.callback(children[-1].join)
            stack.callback(children[-1].kill)
        nodes = [psutil.Process(child.pid) for child in children]
        rounds, progress_time = 0, time.monotonic()
        for sample in range(1, num_samples + 1):
            while rounds < num_rounds * sample // num_samples:
                time.sleep(0.2)
                if counters[:, 0].min() > rounds:
                    rounds, progress_time = int(counters[:, 0].min()), time.monotonic()
                if not all(child.is_alive() for child in children) or time.monotonic() > progress_time + _STALL_SECONDS:
                    raise RuntimeError(f"a node has failed or stalled; the nodes' rounds are {counters[:, 0].tolist()}")
            yield Usage(
                rounds=rounds,
                memory=_main_and_others([node.memory_info().rss for node in nodes]),
                objects=_main_and_others(counters[:, 1].tolist()),
                descriptors=_main_and_others([node.num_fds() for node in nodes]),
                threads=_main_and_others([node.num_threads() for node in nodes]),
                server_memory=psutil.Process(server.pid).memory_info().rss,
                server_descriptors=psutil.Process(server.pid).num_fds(),
                disk=sum(path.stat().st_size for path in Path(folder).rglob("*") if path.is_file()),
            )


def _main_and_others(values: list[int]) -> tuple[int, int]:
    return values[0], max(values[1:])


def resources(quick: bool) -> Outputs:
    yield Header(
        "rounds",
        "memory, MB",
        "Python's objects",
        "descriptors",
        "threads",
        "the server's MB",
        "its descriptors",
        "disk, kB",
    )
    for usage in watch(*((3, 100, 2) if quick else (NUM_NODES, NUM_ROUNDS, 5))):
        yield (
            f"{usage.rounds:,}",
            "; ".join(f"{value / 1e6:.1f}" for value in usage.memory),
            *("; ".join(f"{value:,}" for value in pair) for pair in (usage.objects, usage.descriptors, usage.threads)),
            f"{usage.server_memory / 1e6:.0f}",
            usage.server_descriptors,
            f"{usage.disk / 1e3:.1f}",
        )
