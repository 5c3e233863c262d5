"""`geartrain run` with default options against one node and PyTorch's DDP, for several links and kinds of work.

Each node has its own network namespace. The server runs on the first one. DDP runs with each hook and bucket size.
Finished runs are kept in build/link-speeds, so an interrupted benchmark continues. Delete that folder to measure again.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, astuple, dataclass, replace
from pathlib import Path

import numpy as np

from benchmarks.common.processes import MALLOC_ENV, cpu_seconds, kill_tree, require_idle_machine
from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.common.wan import Wan

FOLDER = ROOT / "build/link-speeds"
HOOKS = ("exact", "float16", "powersgd")
BUCKET_MEGABYTES = (1, 3, 25)
STEPS = 160
"""The step time is that of the second half, which is after the first 60 steps, in which `auto` never looks ahead."""
PYTORCH_STEPS = 12

_GEARTRAIN = [sys.executable, "-m", "geartrain"]
_MAX_SECONDS = 1200
_MIN_AVERAGES = 3
_ENVIRONMENT = {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "COLUMNS": "200", **MALLOC_ENV}


@dataclass(frozen=True, kw_only=True)
class LinkSetting:
    """A model with `millions` of parameters, whose passes take `seconds` in a step on one node.

    Attributes:
        sigma: The standard deviation of the logarithm of the samples' lengths.
        hides_lengths: Whether only loading a sample shows its length.
        slowdown: How many times as long the other nodes need for the same work.
    """

    millions: float
    seconds: float
    mbit: int
    nodes: int = 2
    batch: int = 96
    accumulate: int = 1
    sigma: float = 0.0
    hides_lengths: bool = False
    slowdown: float = 1.0

    @property
    def gigabytes(self) -> float:
        """Those of a step's exact gradients."""
        return 4 * self.millions / 1000

    def script(self, method: str, steps: int) -> list[str]:
        names = ("millions", "seconds", "batch", "accumulate", "sigma")
        options = [f"--{name}={getattr(self, name)}" for name in names]
        return ["layered_job.py", method, f"--steps={steps}", *options, *["--hides-lengths"] * self.hides_lengths]


@dataclass(frozen=True, kw_only=True)
class LinkTiming:
    """The seconds of a run on its first node.

    Attributes:
        step: The mean of the second half of its steps.
        cpu: The CPU time of such a step, in the script's process and in any server.
        command: From the command to its exit.
    """

    step: float
    cpu: float
    command: float
    log: str

    @property
    def exchange(self) -> str:
        """The one with which geartrain has ended."""
        _, found, rest = " ".join(self.log.split()).rpartition("the job uses ")
        return rest.split()[0].rstrip(",") if found else "ddp"


SETTINGS = (
    LinkSetting(millions=10, seconds=0.5, mbit=10_000),
    LinkSetting(millions=10, seconds=0.5, mbit=1000),
    LinkSetting(millions=50, seconds=1.6, mbit=500),
    LinkSetting(millions=10, seconds=1, mbit=150),
    LinkSetting(millions=10, seconds=1, mbit=1000, nodes=4),
)

_SMALL_BATCH = LinkSetting(millions=1, seconds=0.6, mbit=1000, batch=8)
WORK = {
    "unequal lengths": replace(_SMALL_BATCH, sigma=0.8),
    "unequal lengths, a node of half the speed": replace(_SMALL_BATCH, sigma=0.8, slowdown=2),
    "unequal lengths that are not known": replace(_SMALL_BATCH, sigma=0.8, hides_lengths=True),
    "batches of one, accumulating eight": replace(_SMALL_BATCH, batch=1, accumulate=8),
    "a node of half the speed": replace(_SMALL_BATCH, slowdown=2),
    "three nodes": replace(_SMALL_BATCH, nodes=3),
}


class _Lan:
    """The nodes of one run. Their processes end when `stack` does."""

    def __init__(self, setting: LinkSetting, stack: ExitStack) -> None:
        self._stack = stack
        self._slowdown = setting.slowdown
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._project = self._folder / "project"
        self._project.mkdir()
        for name in ("layered_job.py", "hivemind_peer.py"):
            shutil.copy(Path(__file__).with_name(name), self._project)
        self.wan = stack.enter_context(Wan())
        for rank in range(setting.nodes):
            self.wan.add(f"node-{rank}", mbit=setting.mbit)

    def log(self, rank: int) -> str:
        return (self._folder / f"node-{rank}.log").read_text()

    def start(self, rank: int, command: Sequence[str]) -> subprocess.Popen:
        environment = os.environ | _ENVIRONMENT | {"GEARTRAIN_POOL": str(self._folder / f"pool-{rank}")}
        environment["SLOWDOWN"] = str(self._slowdown if rank else 1)
        with (self._folder / f"node-{rank}.log").open("a") as log:
            process = self.wan.popen(
                f"node-{rank}", command, cwd=self._project, env=environment, stdout=log, stderr=log
            )
        self._stack.callback(kill_tree, process)
        return process

    def start_until(self, rank: int, command: Sequence[str], text: str) -> subprocess.Popen:
        """Start a command, and wait until it has printed `text`."""
        process = self.start(rank, command)
        deadline = time.monotonic() + _MAX_SECONDS
        while not (self.log(rank) and text in self.log(rank)):
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"a node did not start:\n{self.log(rank)}")
            time.sleep(0.1)
        return process

    def time_command(self, command: Sequence[str], server: subprocess.Popen | None = None) -> LinkTiming:
        """Run it on the first node."""
        server_before = cpu_seconds(server) if server else 0.0
        begin = time.monotonic()
        if self.start(0, command).wait(_MAX_SECONDS):
            raise RuntimeError(f"the first node has failed:\n{self.log(0)}")
        seconds = time.monotonic() - begin
        ends = np.loadtxt(self._project / "steps.txt")
        step, cpu = np.diff(ends[len(ends) // 2 :], axis=0).mean(axis=0).tolist()
        if server:
            cpu += (cpu_seconds(server) - server_before) / len(ends)
        return LinkTiming(step=step, cpu=cpu, command=seconds, log=self.log(0))


def time_pytorch(setting: LinkSetting, steps: int, hook: str, megabytes: int) -> LinkTiming:
    """Run a plain loop, with DDP if there are several nodes."""
    nodes = setting.nodes
    with ExitStack() as stack:
        lan = _Lan(setting, stack)
        command = [sys.executable, *setting.script(hook, steps), f"--nodes={nodes}", f"--bucket-megabytes={megabytes}"]
        for rank in range(1, nodes):
            lan.start(rank, [*command, f"--rank={rank}"])
        return lan.time_command(command)


def time_hivemind(setting: LinkSetting, steps: int) -> LinkTiming:
    """Raises `RuntimeError` if the nodes have hardly averaged, since they go on without that."""
    with ExitStack() as stack:
        lan = _Lan(setting, stack)
        script = [sys.executable, *setting.script("hivemind", steps), f"--nodes={setting.nodes}"]
        commands = [
            [*script, f"--rank={rank}", f"--address={lan.wan.address(f'node-{rank}')}"] for rank in range(setting.nodes)
        ]
        for rank in range(1, setting.nodes):
            lan.start(rank, commands[rank])
        timing = lan.time_command(commands[0])
    if timing.log.count(f"Averaged parameters with {setting.nodes} peers") < _MIN_AVERAGES:
        raise RuntimeError(f"hivemind's nodes have not averaged:\n{timing.log}")
    return timing


def time_geartrain(setting: LinkSetting, steps: int) -> LinkTiming:
    """Run the script on a new pool, whose other machines are already waiting."""
    with ExitStack() as stack:
        lan = _Lan(setting, stack)
        # `invite` would start this server in the background, where it would outlive the benchmark.
        server = lan.start_until(0, [*_GEARTRAIN, "serve", "--address", lan.wan.address("node-0")], "")
        for rank in range(1, setting.nodes):
            lan.start(0, [*_GEARTRAIN, "invite", f"node-{rank}"]).wait()
            invite = [word for word in lan.log(0).split() if word.startswith("gt1-")][-1]
            lan.start_until(rank, [*_GEARTRAIN, "join", invite], "Connected")
        return lan.time_command([*_GEARTRAIN, "run", "--verbose", *setting.script("geartrain", steps)], server)


@dataclass(frozen=True)
class Runs:
    """Makes each run once. Unless it is only a check, a run needs an idle machine, and its timing is kept."""

    is_check: bool

    def pytorch(self, setting: LinkSetting, steps: int, hook: str = "exact", megabytes: int = 25) -> LinkTiming:
        return self._timing(time_pytorch, setting, steps, hook, megabytes)

    def tuned_ddp(self, setting: LinkSetting, steps: int, hook: str, bucket_sizes: Sequence[int]) -> LinkTiming:
        return min((self.pytorch(setting, steps, hook, size) for size in bucket_sizes), key=lambda timing: timing.step)

    def hivemind(self, setting: LinkSetting, steps: int) -> LinkTiming:
        return self._timing(time_hivemind, setting, steps)

    def alone(self, setting: LinkSetting, steps: int) -> LinkTiming:
        return self.pytorch(replace(setting, nodes=1, slowdown=1.0, hides_lengths=False), steps)

    def geartrain(self, setting: LinkSetting, steps: int) -> LinkTiming:
        return self._timing(time_geartrain, setting, steps)

    def _timing(self, run: Callable[..., LinkTiming], setting: LinkSetting, *options: object) -> LinkTiming:
        if self.is_check:
            return run(setting, *options)
        path = FOLDER / f"{'-'.join(map(str, (run.__name__, *astuple(setting), *options)))}.json"
        if not path.exists():
            require_idle_machine()
            timing = run(setting, *options)
            require_idle_machine()
            FOLDER.mkdir(parents=True, exist_ok=True)
            path.write_text(json.dumps(asdict(timing)))
        return LinkTiming(**json.loads(path.read_text()))


def step_times(quick: bool) -> Outputs:
    settings = [LinkSetting(millions=1, seconds=0.3, mbit=50)] if quick else SETTINGS
    steps, pytorch_steps = (40, 6) if quick else (STEPS, PYTORCH_STEPS)
    bucket_sizes = BUCKET_MEGABYTES[-1:] if quick else BUCKET_MEGABYTES
    runs = Runs(is_check=quick)
    costs = []
    yield Header(
        "parameters", "link, Mbit/s", "nodes", "one node, ms", "exact DDP", "float16", "PowerSGD", "geartrain", "with"
    )
    for setting in settings:
        alone = runs.alone(setting, pytorch_steps)
        ddp = {hook: runs.tuned_ddp(setting, pytorch_steps, hook, bucket_sizes) for hook in HOOKS}
        ours = runs.geartrain(setting, steps)
        costs.append([(timing.cpu - alone.cpu) / setting.gigabytes for timing in (ddp["exact"], ours)])
        yield (
            f"{setting.millions:g}M",
            setting.mbit,
            setting.nodes,
            *(f"{1000 * timing.step:.0f}" for timing in (alone, *ddp.values(), ours)),
            f"`{ours.exchange}`",
        )
    yield (
        f"In the first row, a GB of gradients costs the first node {costs[0][0]:.1f} s of CPU time under exact DDP, "
        f"and {costs[0][1]:.1f} s under geartrain, with its server."
    )


def speedups(quick: bool) -> Outputs:
    """All methods take the same steps, since their samples differ in length. The link is no limit."""
    all_at_once = replace(_SMALL_BATCH, seconds=0.2, batch=2, accumulate=4, sigma=0.8, slowdown=2)
    work = {"all at once": all_at_once} if quick else WORK
    steps = 100 if quick else STEPS  # a node's first tests take about 20 of its steps
    runs = Runs(is_check=quick)
    yield Header("work", "DDP's steps", "geartrain's steps", "its whole command")
    for name, setting in work.items():
        alone = runs.alone(setting, steps)
        ddp = runs.pytorch(setting, steps, megabytes=min(BUCKET_MEGABYTES))
        ours = runs.geartrain(setting, steps)
        ratios = (alone.step / ddp.step, alone.step / ours.step, alone.command / ours.command)
        yield name, *(f"{ratio:.2f}" for ratio in ratios)
