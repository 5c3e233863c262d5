"""Compare `gt.train` with hand-written DDP and FSDP2 loops, on two CPU processes under torchrun.

Both sides train the same transformer with AdamW and clipping on the same batches; their final losses must agree.

Processes and memory are the peaks of a whole launch of one side, torchrun included. Memory is the sum of the
proportional set sizes. For step times, the sides take turns in the same processes, so that they share the threads, the
allocator's settings and the machine's drift. There, `gt.train` also has a run folder and logs to TensorBoard.
Our step should take at most 1.03 times as long under DDP, and 1.05 times under FSDP.
"""

from __future__ import annotations

import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.common.timing import format_ms
from benchmarks.speed import training_script
from benchmarks.speed.training_script import LOG_EVERY, WARMUP_STEPS

WORKERS = 2
STEPS = WARMUP_STEPS + LOG_EVERY + 1
SAMPLE_SECONDS = 0.1


def launch(folder: str, strategy: str, sides: list[str]) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command += [f"--nproc-per-node={WORKERS}"]
    command += ["-m", training_script.__name__, folder, strategy, str(STEPS), *sides]
    environ = {**os.environ, "CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}
    return subprocess.Popen(command, cwd=ROOT, env=environ)


def measure_footprint(side: str) -> tuple[int, int]:
    """Return the most processes and the most bytes that a DDP launch has at a time."""
    most_processes = 0
    most_bytes = 0
    with tempfile.TemporaryDirectory() as folder, launch(folder, "ddp", [side]) as job:
        launcher = psutil.Process(job.pid)
        while job.poll() is None:
            with suppress(psutil.Error):  # a process has just ended
                processes = [launcher, *launcher.children(recursive=True)]
                most_bytes = max(most_bytes, sum(process.memory_full_info().pss for process in processes))
                most_processes = max(most_processes, len(processes))
            time.sleep(SAMPLE_SECONDS)
    assert job.returncode == 0, f"the launch of {side} failed"
    return most_processes, most_bytes


def measure_steps(strategy: str, num_rounds: int) -> list[tuple[float, float]]:
    """Return the seconds per step of `gt.train` and of the hand-written loop, for each round."""
    with tempfile.TemporaryDirectory() as folder:
        with launch(folder, strategy, ["geartrain-logged", "pytorch"] * num_rounds) as job:
            assert job.wait() == 0, f"the launch of {strategy} failed"
        results = json.loads(Path(folder, "results.json").read_text())
    rounds = []
    for (ours, our_loss), (theirs, their_loss) in zip(results[::2], results[1::2], strict=True):
        assert math.isclose(our_loss, their_loss, rel_tol=1e-3), f"final losses: {our_loss} and {their_loss}"
        rounds.append((ours, theirs))
    return rounds


def overhead(quick: bool) -> Outputs:
    yield Header("", "`gt.train`", "PyTorch", "ratio", "range of the rounds")
    our_processes, our_bytes = measure_footprint("geartrain")
    processes, num_bytes = measure_footprint("pytorch")
    yield "processes, `ddp`", our_processes, processes, f"{our_processes / processes:.2f}", ""
    mebibytes = (f"{value / 2**20:.0f} MiB" for value in (our_bytes, num_bytes))
    yield "peak memory, `ddp`", *mebibytes, f"{our_bytes / num_bytes:.2f}", ""
    for strategy, num_rounds in (("ddp", 9), ("fsdp", 3)):
        rounds = measure_steps(strategy, 1 if quick else num_rounds)
        medians = (format_ms(statistics.median(seconds)) for seconds in zip(*rounds, strict=True))
        ratios = [ours / theirs for ours, theirs in rounds]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        yield f"step, `{strategy}`", *medians, f"{statistics.median(ratios):.2f}", spread
