"""Runs one method in one scenario, on nodes that each have a network namespace and one core."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common.processes import MALLOC_ENV, kill_tree, pinned_to
from benchmarks.common.wan import Wan

MBIT = 20
ROUND_TRIP_SECONDS = 0.08
TIMED_SECONDS = 30
"""How long a run that is extrapolated trains on both nodes, after their last start."""

_MAX_SECONDS = 3600
_GEARTRAIN = [sys.executable, "-m", "geartrain"]


@dataclass(frozen=True, kw_only=True)
class Method:
    """A way to train the job.

    Attributes:
        key: The name of its folder.
        script_method: The first argument of `finetune.py`.
        restarts_all: Whether all nodes restart when one fails or returns, as under torchrun.
    """

    key: str
    title: str
    script_method: str
    num_nodes: int = 2
    has_slow_link: bool = True
    restarts_all: bool = False


@dataclass(frozen=True, kw_only=True)
class Outage:
    """When the second node gets SIGKILL, and when it is started again, in seconds since the command."""

    start: float
    end: float


@dataclass(frozen=True, kw_only=True)
class Setting:
    """One run.

    Attributes:
        is_slow: Whether the second node shares its core with a busy process.
        is_extrapolated: Whether it is stopped after `TIMED_SECONDS`.
    """

    method: Method
    seed: int
    steps: int
    is_slow: bool = False
    outage: Outage | None = None
    is_extrapolated: bool = False


@dataclass(frozen=True, kw_only=True)
class Timing:
    """The first node's times, in seconds since its command.

    Attributes:
        step_ends: By the number of completed steps, since its last start.
        exit: When the command ended, or None if it was stopped.
    """

    step_ends: dict[int, float]
    exit: float | None

    @property
    def step_seconds(self) -> float:
        """The mean time of the steps after the second. PowerSGD does not compress the first two."""
        first = sorted(self.step_ends)[1]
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
    with ExitStack() as stack:
        wan = stack.enter_context(Wan())
        for rank in range(setting.method.num_nodes):
            if setting.method.has_slow_link:
                wan.add(f"node-{rank}", delay=ROUND_TRIP_SECONDS / 4, mbit=MBIT)
            else:
                wan.add(f"node-{rank}")
        machines = _Machines(wan, project, stack)
        if setting.is_slow:
            machines.start(1, ["sh", "-c", "while :; do :; done"])
        launcher: _Pool | _Ranks
        if setting.method.script_method == "geartrain":
            launcher = _Pool(setting, machines)
        else:
            launcher = _Ranks(setting, machines)

        begin = time.monotonic()
        launcher.start()
        if setting.outage is not None:
            time.sleep(setting.outage.start)
            launcher.kill_second()
            time.sleep(setting.outage.end - setting.outage.start)
            launcher.restart_second()

        exit_seconds = None
        if setting.is_extrapolated:
            machines.wait_until(lambda: len(_read_steps(project)) >= 2, launcher.first)
            time.sleep(TIMED_SECONDS)
        else:
            launcher.first.wait(_MAX_SECONDS)
            exit_seconds = time.monotonic() - begin
        if launcher.first.poll() or launcher.second_has_failed():
            raise RuntimeError(f"a node has failed; see the logs in {project.parent}")
    step_ends = {step: clock - begin for step, clock in _read_steps(project).items()}
    return Timing(step_ends=step_ends, exit=exit_seconds)


def _read_steps(project: Path) -> dict[int, float]:
    path = project / "steps.txt"
    if not path.exists():
        return {}
    rows = [line.split() for line in path.read_text().splitlines()]
    return {int(step): float(clock) for step, clock in rows}


def _script(setting: Setting) -> list[str]:
    return ["finetune.py", setting.method.script_method, f"--seed={setting.seed}", f"--steps={setting.steps}"]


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


class _Ranks:
    """Starts the script on both nodes at once. PyTorch gets a perfect launcher, which notices each change at once."""

    first: subprocess.Popen

    def __init__(self, setting: Setting, machines: _Machines) -> None:
        self._setting = setting
        self._machines = machines
        self._launch = 0
        self._second: subprocess.Popen | None = None

    def start(self) -> None:
        num_nodes = self._setting.method.num_nodes
        self.first = self._start_rank(0, num_nodes)
        if num_nodes > 1:
            self._second = self._start_rank(1, num_nodes)

    def kill_second(self) -> None:
        kill_tree(self._second)
        self._launch += 1
        if self._setting.method.restarts_all:
            self._restart_first(num_nodes=1)

    def restart_second(self) -> None:
        self._launch += 1
        if self._setting.method.restarts_all:
            self._restart_first(num_nodes=2)
        self._second = self._start_rank(1, 2)

    def second_has_failed(self) -> bool:
        return self._second is not None and bool(self._second.poll())

    def _restart_first(self, num_nodes: int) -> None:
        kill_tree(self.first)
        self.first.wait()
        (self._machines.project / "steps.txt").unlink(missing_ok=True)
        self.first = self._start_rank(0, num_nodes)

    def _start_rank(self, rank: int, num_nodes: int) -> subprocess.Popen:
        address = self._machines.wan.address(f"node-{rank}")
        options = [f"--rank={rank}", f"--nodes={num_nodes}", f"--launch={self._launch}", f"--address={address}"]
        if self._setting.outage is not None:
            options.append("--checkpoint")
        return self._machines.start(rank, [sys.executable, *_script(self._setting), *options])


class _Pool:
    """Types the README's commands. The constructor adds the second machine, which a user does only once."""

    first: subprocess.Popen

    def __init__(self, setting: Setting, machines: _Machines) -> None:
        self._setting = setting
        self._machines = machines
        # `invite` would start this server in the background, where it would outlive the benchmark.
        server = machines.start(0, [*_GEARTRAIN, "serve", "--address", machines.wan.address("node-0")])
        machines.wait_until(lambda: bool(machines.log_path(0).read_text()), server)
        machines.start(0, [*_GEARTRAIN, "invite", "second"]).wait()
        (invite,) = (word for word in machines.log_path(0).read_text().split() if word.startswith("gt1-"))
        self._join = machines.start(1, [*_GEARTRAIN, "join", invite])
        machines.wait_until(lambda: "Connected" in machines.log_path(1).read_text(), self._join)

    def start(self) -> None:
        self.first = self._machines.start(0, [*_GEARTRAIN, "run", *_script(self._setting)])

    def kill_second(self) -> None:
        kill_tree(self._join)

    def restart_second(self) -> None:
        self._join = self._machines.start(1, [*_GEARTRAIN, "join"])

    def second_has_failed(self) -> bool:
        return self._join.poll() is not None
