"""`geartrain run` with default options against one node and PyTorch's DDP, from 150 Mbit/s to 10 Gbit/s.

Each node has its own network namespace. The server runs on the first one. DDP runs with each hook and bucket size.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from benchmarks.common.processes import kill_tree
from benchmarks.common.results import Header, Outputs
from benchmarks.common.wan import Wan
from benchmarks.speed.headline import layered_job

HOOKS = ("exact", "float16", "powersgd")
BUCKET_MEGABYTES = (1, 3, 25)
STEPS = 160
"""The step time is that of the second half, which is after the first 60 steps, in which `auto` never looks ahead."""
PYTORCH_STEPS = 20

_GEARTRAIN = [sys.executable, "-m", "geartrain"]
_MAX_SECONDS = 1200
_ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "PYTHONUNBUFFERED": "1",
    # Otherwise glibc returns each large tensor to the kernel, and page faults dominate the work of a CPU.
    "MALLOC_MMAP_THRESHOLD_": str(2**25),
    "MALLOC_TRIM_THRESHOLD_": str(2**32),
}


@dataclass(frozen=True, kw_only=True)
class LinkSetting:
    """A model with `millions` of parameters, whose passes take `seconds` on one node."""

    millions: float
    seconds: float
    mbit: int
    nodes: int = 2

    def script(self, method: str, steps: int) -> list[str]:
        options = {"millions": self.millions, "seconds": self.seconds, "steps": steps}
        return ["layered_job.py", method, *(f"--{name}={value}" for name, value in options.items())]


SETTINGS = (
    LinkSetting(millions=10, seconds=0.5, mbit=10_000),
    LinkSetting(millions=10, seconds=0.5, mbit=1000),
    LinkSetting(millions=50, seconds=1.6, mbit=500),
    LinkSetting(millions=10, seconds=1, mbit=150),
    LinkSetting(millions=10, seconds=1, mbit=1000, nodes=4),
)


class _Lan:
    """The nodes of one run. Their processes end when `stack` does."""

    def __init__(self, setting: LinkSetting, stack: ExitStack) -> None:
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._project = self._folder / "project"
        self._project.mkdir()
        shutil.copy(layered_job.__file__, self._project)
        self.wan = stack.enter_context(Wan())
        for rank in range(setting.nodes):
            self.wan.add(f"node-{rank}", mbit=setting.mbit)

    def log(self, rank: int) -> str:
        return (self._folder / f"node-{rank}.log").read_text()

    def start(self, rank: int, command: Sequence[str]) -> subprocess.Popen:
        environment = os.environ | _ENVIRONMENT | {"GEARTRAIN_POOL": str(self._folder / f"pool-{rank}")}
        with (self._folder / f"node-{rank}.log").open("a") as log:
            process = self.wan.popen(
                f"node-{rank}", command, cwd=self._project, env=environment, stdout=log, stderr=log
            )
        self._stack.callback(kill_tree, process)
        return process

    def start_until(self, rank: int, command: Sequence[str], text: str) -> None:
        """Start a command, and wait until it has printed `text`."""
        process = self.start(rank, command)
        deadline = time.monotonic() + _MAX_SECONDS
        while not (self.log(rank) and text in self.log(rank)):
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"a node did not start:\n{self.log(rank)}")
            time.sleep(0.1)

    def step_seconds(self, first: subprocess.Popen) -> float:
        """Wait for the first node, and return the mean time of the second half of its steps."""
        if first.wait(_MAX_SECONDS):
            raise RuntimeError(f"the first node has failed:\n{self.log(0)}")
        ends = [float(line) for line in (self._project / "steps.txt").read_text().split()]
        ends = ends[len(ends) // 2 :]
        return (ends[-1] - ends[0]) / (len(ends) - 1)


def time_pytorch(setting: LinkSetting, steps: int, nodes: int, hook: str = "exact", megabytes: int = 25) -> float:
    """Return the seconds of a step of a plain loop, with DDP if there are several `nodes`."""
    with ExitStack() as stack:
        lan = _Lan(setting, stack)
        command = [sys.executable, *setting.script(hook, steps), f"--nodes={nodes}", f"--bucket-megabytes={megabytes}"]
        ranks = [lan.start(rank, [*command, f"--rank={rank}"]) for rank in range(nodes)]
        return lan.step_seconds(ranks[0])


def time_geartrain(setting: LinkSetting, steps: int) -> tuple[float, str]:
    """Return the seconds of a step, and the exchange with which the job has ended."""
    with ExitStack() as stack:
        lan = _Lan(setting, stack)
        # `invite` would start this server in the background, where it would outlive the benchmark.
        lan.start_until(0, [*_GEARTRAIN, "serve", "--address", lan.wan.address("node-0")], "")
        for rank in range(1, setting.nodes):
            lan.start(0, [*_GEARTRAIN, "invite", f"node-{rank}"]).wait()
            invite = [word for word in lan.log(0).split() if word.startswith("gt1-")][-1]
            lan.start_until(rank, [*_GEARTRAIN, "join", invite], "Connected")
        seconds = lan.step_seconds(lan.start(0, [*_GEARTRAIN, "run", "--verbose", *setting.script("geartrain", steps)]))
        _, found, rest = " ".join(lan.log(0).split()).rpartition("the job uses ")
        return seconds, rest.split()[0].rstrip(",") if found else "ddp"


def step_times(quick: bool) -> Outputs:
    settings = [LinkSetting(millions=1, seconds=0.3, mbit=50)] if quick else SETTINGS
    steps, pytorch_steps = (40, 6) if quick else (STEPS, PYTORCH_STEPS)
    variants = list(product(HOOKS, BUCKET_MEGABYTES[-1:] if quick else BUCKET_MEGABYTES))
    yield Header(
        "parameters", "link, Mbit/s", "nodes", "one node, ms", "exact DDP", "best DDP", "its hook", "geartrain", "with"
    )
    for setting in settings:
        alone = time_pytorch(setting, pytorch_steps, nodes=1)
        ddp = {variant: time_pytorch(setting, pytorch_steps, setting.nodes, *variant) for variant in variants}
        exact = min(seconds for (hook, _), seconds in ddp.items() if hook == "exact")
        hook, megabytes = min(ddp, key=ddp.__getitem__)
        ours, exchange = time_geartrain(setting, steps)
        yield (
            f"{setting.millions:g}M",
            setting.mbit,
            setting.nodes,
            *(f"{1000 * seconds:.0f}" for seconds in (alone, exact, ddp[hook, megabytes])),
            f"{hook}, {megabytes} MB",
            f"{1000 * ours:.0f}",
            f"`{exchange}`",
        )
