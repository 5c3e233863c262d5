"""Runs one method on one link, on nodes that each have a network namespace and one core."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common.core_probe import CoreProbe
from benchmarks.common.processes import MALLOC_ENV, kill_tree, pinned_to
from benchmarks.common.wan import Wan

TIMED_SECONDS = 30
UNTIMED_STEPS = 2  # PowerSGD does not compress them

_MAX_SECONDS = 3600
_GEARTRAIN = [sys.executable, "-m", "geartrain"]


@dataclass(frozen=True, kw_only=True)
class Method:
    """A way to train the job.

    Attributes:
        key: The name of its folder.
        script_method: The first argument of `finetune.py`.
    """

    key: str
    title: str
    script_method: str
    num_nodes: int = 2


@dataclass(frozen=True, kw_only=True)
class Link:
    """Each node's connection. `round_trip` is in seconds between the two."""

    mbit: int
    round_trip: float = 0.0


@dataclass(frozen=True, kw_only=True)
class SecondNode:
    """What the second node is like. A slow one shares its core with a busy process."""

    link: Link
    is_slow: bool = False


@dataclass(frozen=True, kw_only=True)
class Setting:
    """One run. An extrapolated one is stopped `TIMED_SECONDS` after the untimed steps."""

    method: Method
    second: SecondNode
    steps: int
    is_extrapolated: bool = False


@dataclass(frozen=True, kw_only=True)
class Timing:
    """The first node's times, in seconds since its command.

    Attributes:
        step_ends: By the number of completed steps.
        exit: When the command ended, or None if it was stopped.
        probe_seconds: The time of a `CoreProbe` on each node's core.
    """

    step_ends: dict[int, float]
    exit: float | None
    probe_seconds: tuple[float, ...] = ()

    @property
    def step_seconds(self) -> float:
        """The mean time of the steps after the untimed ones."""
        first = sorted(self.step_ends)[UNTIMED_STEPS - 1]
        last = max(self.step_ends)
        return (self.step_ends[last] - self.step_ends[first]) / (last - first)

    def total_seconds(self, steps: int) -> float:
        """Return the time to the exit. If the run was stopped, return the time at which `steps` would have ended."""
        if self.exit is not None:
            return self.exit
        last = max(self.step_ends)
        return self.step_ends[last] + (steps - last) * self.step_seconds


def run(setting: Setting, project: Path) -> Timing:
    """Train in the folder `project`, and leave the nodes' logs beside it.

    Raises:
        RuntimeError: If a node fails.
    """
    method = setting.method
    link = setting.second.link
    with ExitStack() as stack:
        wan = stack.enter_context(Wan())
        for rank in range(method.num_nodes):
            wan.add(f"node-{rank}", delay=link.round_trip / 4, mbit=link.mbit)
        machines = _Machines(wan, project, stack)
        probe = stack.enter_context(CoreProbe(sorted(os.sched_getaffinity(0))[: method.num_nodes]))
        if setting.second.is_slow:
            machines.start(1, ["sh", "-c", "while :; do :; done"])

        if method.script_method == "geartrain":
            join = _add_second_machine(machines)
            begin = time.monotonic()
            processes = [machines.start(0, [*_GEARTRAIN, "run", *_script(setting)]), join]
        else:
            begin = time.monotonic()
            processes = [_start_rank(setting, machines, rank) for rank in range(method.num_nodes)]

        exit_seconds = None
        if setting.is_extrapolated:
            machines.wait_until(lambda: len(_read_steps(project)) >= UNTIMED_STEPS, processes[0])
            time.sleep(TIMED_SECONDS)
        else:
            processes[0].wait(_MAX_SECONDS)
            exit_seconds = time.monotonic() - begin
        if any(process.poll() for process in processes):
            raise RuntimeError(f"a node has failed; see the logs in {project.parent}")
    step_ends = {step: clock - begin for step, clock in _read_steps(project).items()}
    return Timing(step_ends=step_ends, exit=exit_seconds, probe_seconds=probe.seconds)


def _read_steps(project: Path) -> dict[int, float]:
    path = project / "steps.txt"
    if not path.exists():
        return {}
    rows = [line.split() for line in path.read_text().splitlines()]
    return {int(step): float(clock) for step, clock in rows}


def _script(setting: Setting) -> list[str]:
    return ["finetune.py", setting.method.script_method, f"--steps={setting.steps}"]


class _Machines:
    """Starts commands on the nodes. They end, with all their descendants, when `stack` does."""

    def __init__(self, wan: Wan, project: Path, stack: ExitStack) -> None:
        self.wan = wan
        self.project = project
        self._stack = stack

    def log_path(self, rank: int) -> Path:
        return self.project.parent / f"node-{rank}.log"

    def start(self, rank: int, command: Sequence[str]) -> subprocess.Popen:
        environment = os.environ | {
            "GEARTRAIN_POOL": str(self.project.parent / f"pool-{rank}"),
            **MALLOC_ENV,
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
            "PYTHONUNBUFFERED": "1",
        }
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        with pinned_to(sorted(os.sched_getaffinity(0))[rank]), self.log_path(rank).open("a") as log:
            process = subprocess.Popen(
                [*self.wan.prefix(f"node-{rank}"), *command],
                cwd=self.project,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Linux divides a core evenly among sessions, however many threads each has
            )
        self._stack.callback(process.wait)
        self._stack.callback(kill_tree, process)
        return process

    def wait_until(self, condition: Callable[[], bool], process: subprocess.Popen) -> None:
        deadline = time.monotonic() + _MAX_SECONDS
        while not condition():
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"a node did not start; see the logs in {self.project.parent}")
            time.sleep(0.2)


def _start_rank(setting: Setting, machines: _Machines, rank: int) -> subprocess.Popen:
    address = machines.wan.address(f"node-{rank}")
    options = [f"--rank={rank}", f"--nodes={setting.method.num_nodes}", f"--address={address}"]
    return machines.start(rank, [sys.executable, *_script(setting), *options])


def _add_second_machine(machines: _Machines) -> subprocess.Popen:
    """Type the commands that a user needs only once, and return the `join` that waits for jobs."""
    # `invite` would start this server in the background, where it would outlive the benchmark.
    server = machines.start(0, [*_GEARTRAIN, "serve", "--address", machines.wan.address("node-0")])
    machines.wait_until(lambda: bool(machines.log_path(0).read_text()), server)
    machines.start(0, [*_GEARTRAIN, "invite", "second"]).wait()
    (invite,) = (word for word in machines.log_path(0).read_text().split() if word.startswith("gt1-"))
    join = machines.start(1, [*_GEARTRAIN, "join", invite])
    machines.wait_until(lambda: "Connected" in machines.log_path(1).read_text(), join)
    return join
