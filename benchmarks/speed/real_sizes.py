"""`auto` against one node and PyTorch's DDP, with models of real sizes on slow links; see `sleeping_job.py`.

Each run is saved in `RUNS`, and the table measures only those that are missing. Delete that folder to start again.
To measure some runs again, name them:

    python -m benchmarks.speed.real_sizes 10M-alone 10M-100Mbit-2-auto '125M-*-torch'
"""

from __future__ import annotations

import json
import statistics
import sys
from collections.abc import Iterator
from dataclasses import replace
from fnmatch import fnmatch
from itertools import product
from pathlib import Path

import torch

from benchmarks.common.results import Header, Outputs
from benchmarks.speed.sleeping_job import ALONE, TORCH_DDP, SleepingJob, run

RUNS = Path.home() / ".cache/geartrain/benchmarks/real-sizes"
SECONDS_ALONE = {10: 2.0, 125: 10.0}  # by millions of parameters
MBITS = (100, 1000)
NODE_COUNTS = (2, 4)
ROUND_TRIP_SECONDS = 0.08
TARGETS = {"10M-100Mbit-2-auto": 1.7, "125M-1000Mbit-2-auto": 1.5}

_AUTO_STEPS = {10: 16, 125: 10}
_TIMED_STEPS = 3


def _name(job: SleepingJob) -> str:
    if job.method == ALONE:
        return f"{job.millions}M-{ALONE}"
    return f"{job.millions}M-{job.mbit}Mbit-{job.num_nodes}-{job.method}"


def _rows() -> Iterator[tuple[SleepingJob, SleepingJob, SleepingJob]]:
    """Yield the runs of each row: one node, PyTorch's DDP, and `auto`."""
    for millions, mbit, num_nodes in product(SECONDS_ALONE, MBITS, NODE_COUNTS):
        alone = SleepingJob(method=ALONE, millions=millions, seconds=SECONDS_ALONE[millions], steps=3)
        shared = replace(alone, num_nodes=num_nodes, mbit=mbit, round_trip=ROUND_TRIP_SECONDS)
        is_slow = millions > mbit  # a step of DDP then takes about a minute
        ddp = replace(shared, method=TORCH_DDP, steps=2 if is_slow else 3)
        yield alone, ddp, replace(shared, method="auto", steps=_AUTO_STEPS[millions])


def _measure(job: SleepingJob) -> None:
    seconds = run(job)
    RUNS.mkdir(parents=True, exist_ok=True)
    (RUNS / f"{_name(job)}.json").write_text(json.dumps(seconds))
    print(f"{_name(job)}: steps of", " ".join(f"{step:.2f}" for step in seconds), "s", file=sys.stderr)


def _step_seconds(job: SleepingJob) -> list[float]:
    path = RUNS / f"{_name(job)}.json"
    if not path.exists():
        _measure(job)
    return json.loads(path.read_text())


def speedups(quick: bool) -> Outputs:
    yield Header(
        "parameters",
        "link, Mbit/s",
        "nodes",
        "step alone, s",
        "speedup of PyTorch's DDP",
        "speedup of `auto`",
        "target",
        "start and end of `auto`, s",
    )
    for jobs in _rows():
        if quick:
            alone, ddp, auto = (run(replace(job, millions=0.1, seconds=0.1, steps=6)) for job in jobs)
        else:
            alone, ddp, auto = map(_step_seconds, jobs)
        # The baselines count with their fastest step. The last step of `auto` also waits for its own mean.
        step = statistics.mean(auto[-1 - _TIMED_STEPS : -1])
        job = jobs[-1]
        yield (
            f"{job.millions}M",
            job.mbit,
            job.num_nodes,
            f"{min(alone):.1f}",
            f"{min(alone) / min(ddp):.2f}",
            f"{min(alone) / step:.2f}",
            TARGETS.get(_name(job), ""),
            f"{sum(auto) - len(auto) * step:.0f}",
        )
        if quick:
            return


def main(patterns: list[str]) -> None:
    torch.set_num_threads(1)
    jobs = {_name(job): job for row in _rows() for job in row}
    selected = [job for name, job in jobs.items() if any(fnmatch(name, pattern) for pattern in patterns)]
    if not selected:
        sys.exit(f"name one or more of these runs: {' '.join(jobs)}")
    for job in selected:
        _measure(job)


if __name__ == "__main__":
    main(sys.argv[1:])
