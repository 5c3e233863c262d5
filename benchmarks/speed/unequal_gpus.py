"""Two fake GPUs, one three times as fast as the other, in an elastic job against the fast one without geartrain.

The GPUs work through a queue, so a loop that timed its launches would give both the same share, and reach 0.67.
The speedup should be at least 1.2.
"""

from __future__ import annotations

import importlib
import logging
import tempfile
import time
import warnings
from functools import partial

import torch

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from tests.fake_cuda.processes import run_nodes_with_fake_gpus, with_fake_gpu

SECONDS_PER_BATCH = (0.8, 2.4)
STEPS = 22
TIMED_STEPS = 6


def time_steps(loop: str, strategy: str | None, steps: int, index: int = 0) -> tuple[float, list[int]]:
    """Return the mean seconds of the last steps, and this node's share of each step."""
    from tests.elastic import gpu_loops  # Lightning reads the machine's fonts when it is imported

    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    gpu_loops.set_speed(SECONDS_PER_BATCH[index])
    times = []
    sizes = []

    def on_forward(size: int) -> None:
        if strategy is None:  # a plain loop may launch all its steps at once
            torch.cuda.synchronize()
        times.append(time.monotonic())
        sizes.append(size)

    gpu_loops.LOOPS[loop](strategy, steps, on_forward)
    return (times[-1] - times[-1 - TIMED_STEPS]) / TIMED_STEPS, sizes


def speedups(quick: bool) -> Outputs:
    importlib.import_module("tests.elastic.gpu_loops")  # once, and before PyTorch is patched
    yield Header("loop", "fast GPU alone [s]", "both [s]", "speedup", "shares", "from step")
    for loop in ["attach"] if quick else ["attach", "Trainer", "Lightning"]:
        alone, _ = with_fake_gpu(partial(time_steps, loop, None, TIMED_STEPS + 3))
        with tempfile.TemporaryDirectory() as folder, gt.serve("127.0.0.1:0", folder, min_nodes=2) as server:
            node = partial(time_steps, loop, "auto", STEPS)
            (both, sizes), (_, slow_sizes) = run_nodes_with_fake_gpus(node, server.invite.encode())
        shares = f"{sizes[-1]} and {slow_sizes[-1]}"
        yield loop, f"{alone:.2f}", f"{both:.2f}", f"{alone / both:.2f}", shares, sizes.index(sizes[-1]) + 1
