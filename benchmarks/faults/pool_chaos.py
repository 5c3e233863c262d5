"""The chaos test of look-ahead: `geartrain run` trains a user's loop with it, and two machines `join`.

    python -m benchmarks.faults.pool_chaos LOGS [FAULTS [SEED]]

Each fault strikes while all three machines look ahead. At the end, the model says how often each sample was trained;
see `pool_script.py`.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.common.processes import kill_tree
from benchmarks.common.results import ROOT, Header, Outputs, format_markdown
from benchmarks.common.wan import Wan
from benchmarks.faults import pool_script
from benchmarks.faults.chaos import FREEZE_SECONDS, median_and_maximum
from benchmarks.faults.nodes import send_signal
from geartrain.pool.server import JobServer
from tests.pool.machines import PATIENCE, Command, Machines
from tests.python_path import python_path

MAIN = "desktop"
OTHERS = ("laptop", "attic")

NODE_FAULTS = ("kill", "kill of the machine", "SIGTERM", "exception", "freeze", "link drop", "address change")
"""They strike a machine other than the main one: its script, or with `SIGTERM` its `join`."""

MAIN_FAULTS = ("lost server", "freeze of the main node", "SIGTERM to the main node", "kill of the main node")
KINDS = (*NODE_FAULTS, *MAIN_FAULTS)
DEFAULT_FAULTS = 5 * len(KINDS)

LINK_MBIT = 50
"""Four-bit gradients then take less time than a step, and exact ones more."""

_POLL_SECONDS = 0.1
_STEPS_TO_RECOVER = 3  # the step in flight, the one that was open, and one that began after the fault


@dataclass(frozen=True)
class Fault:
    """A fault that strikes the machine `victim`, `delay` seconds after all machines have begun to look ahead."""

    kind: str
    victim: str
    delay: float


@dataclass(frozen=True, kw_only=True)
class JobOutcome:
    """What its faults did to a job that has ended with exit code 0.

    Attributes:
        pauses: For each fault, the longest time in seconds between two steps of the main node, until all train again.
        counts: For each sample of each epoch, the number of steps that have trained it.
        reported: The dropped samples in `geartrain status`.
        warned: Those in the last warning of the last `geartrain run`, if it has printed one.
    """

    pauses: list[tuple[Fault, float]]
    steps: int
    counts: list[int]
    reported: int
    warned: int | None

    @property
    def missing(self) -> int:
        return self.counts.count(0)

    def problems(self) -> list[str]:
        """Return the promises that the job has broken."""
        problems = []
        if self.steps * pool_script.BATCH != len(self.counts):
            problems.append(f"the job took {self.steps} steps for {len(self.counts)} samples")
        if repeated := sum(count not in (0, 1) for count in self.counts):
            problems.append(f"{repeated} samples were trained more than once")
        if self.missing or self.reported:
            problems.append(f"{self.missing} samples are missing, and the job reports {self.reported} as dropped")
        if self.warned not in (None, self.reported):
            problems.append(f"the job has warned of {self.warned} dropped samples, but reports {self.reported}")
        return problems


class _Step(NamedTuple):
    """A line that the script writes after each update."""

    time: float
    pid: int
    looks_ahead: bool


def random_faults(count: int, seed: int) -> list[list[Fault]]:
    """Return `count` faults, divided into jobs that each get every kind once, in a random order."""
    generator = random.Random(seed)
    jobs = []
    for first in range(0, count, len(KINDS)):
        jobs.append([])
        for kind in generator.sample(KINDS, len(KINDS))[: count - first]:
            victim = generator.choice(OTHERS) if kind in NODE_FAULTS else MAIN
            jobs[-1].append(Fault(kind, victim, round(generator.random(), 2)))
    return jobs


class PoolJob:
    """Starts the script on a pool of three machines, and damages it."""

    def __init__(self, folder: Path, wan: Wan, machines: Machines) -> None:
        self._folder = folder
        self._wan = wan
        self._machines = machines
        self._commands: dict[str, Command] = {}  # each machine's latest `run` or `join`
        wan.add(MAIN)
        for name in OTHERS:
            wan.add(name, nat=True, mbit=LINK_MBIT)
            self._start(name, "join", machines.run(MAIN, "invite", name).invite)
        shutil.copy(pool_script.__file__, machines.folder(MAIN) / "train.py")
        self._start(MAIN, "run", "train.py")
        self._wait_for_look_ahead()

    def suffer(self, fault: Fault) -> float:
        """Inject a fault, and wait until all machines look ahead again. Return the main node's longest pause."""
        time.sleep(fault.delay)
        begin = time.monotonic()
        with self._outage(fault):
            self._wait_for_main_node()
        self._wait_for_look_ahead()
        return max(after.time - before.time for before, after in pairwise(self._steps(MAIN)) if after.time > begin)

    def finish(self, pauses: list[tuple[Fault, float]]) -> JobOutcome:
        """End the job with its current epoch."""
        (self._folder / "stop").touch()
        self._wait_until((self._folder / "stopping").exists, "the epoch has ended")
        status = json.loads(self._machines.run(MAIN, "status", "--json").output)
        (self._folder / "stopping").unlink()
        warnings = re.findall(r"has dropped (\d+) sample", self._commands[MAIN].wait().output)
        result = json.loads((self._folder / "result.json").read_text())
        warned = int(warnings[-1]) if warnings else None
        return JobOutcome(pauses=pauses, reported=status["dropped_samples"], warned=warned, **result)

    @contextmanager
    def _outage(self, fault: Fault) -> Iterator[None]:
        """Strike, and after the block do what a user would do to get the machine back."""
        name = fault.victim
        command = self._commands[name]
        script_pid = self._steps(name)[-1].pid
        match fault.kind:
            case "kill":
                os.kill(script_pid, signal.SIGKILL)
                yield
            case "exception":
                (self._folder / f"error-{name}").touch()
                yield
            case "kill of the machine":
                kill_tree(command.process)
                yield
                self._start(name, "join")
            case "SIGTERM":
                command.process.terminate()
                command.process.wait(PATIENCE)
                yield
                self._start(name, "join")
            case "freeze":
                with _frozen(command):
                    yield
            case "link drop":
                self._wan.unplug(name)
                yield
                self._wan.plug(name)
            case "address change":
                self._wan.change_address(name)
                yield
            case "lost server":
                os.kill(JobServer(self._folder / f"{MAIN}-pool").pid, signal.SIGKILL)
                yield
                self._machines.run(MAIN, "invite", OTHERS[0])  # which starts the server
            case "freeze of the main node":
                with _frozen(command):
                    time.sleep(FREEZE_SECONDS)
                yield
            case "SIGTERM to the main node":
                command.process.terminate()
                command.wait(75)
                self._start(MAIN, "run", "--resume")
                yield
            case "kill of the main node":
                kill_tree(command.process)
                command.wait(-signal.SIGKILL)
                self._start(MAIN, "run", "--resume")
                yield

    def _start(self, name: str, *arguments: str) -> None:
        variables = {"CHAOS_FOLDER": str(self._folder), "CHAOS_MACHINE": name, "PYTHONPATH": python_path()}
        self._commands[name] = self._machines.start(name, *arguments, **variables)

    def _steps(self, name: str, since: float = 0.0) -> list[_Step]:
        path = self._folder / f"{name}.steps"
        *lines, _unfinished = path.read_text().split("\n") if path.exists() else [""]
        steps = [_Step(*json.loads(line)) for line in lines]
        return [step for step in steps if step.time > since]

    def _wait_for_main_node(self) -> None:
        begin = time.monotonic()
        self._wait_until(lambda: len(self._steps(MAIN, begin)) >= _STEPS_TO_RECOVER, "the main node trains")

    def _wait_for_look_ahead(self) -> None:
        begin = time.monotonic()

        def looks_ahead(name: str) -> bool:
            return [step.looks_ahead for step in self._steps(name, begin)[-2:]] == [True, True]

        self._wait_until(lambda: all(map(looks_ahead, self._commands)), "all machines look ahead")

    def _wait_until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + PATIENCE
        while not condition():
            code = self._commands[MAIN].process.poll()
            assert code is None, f"the job has exited with {code} before {what}"
            assert time.monotonic() < deadline, f"waited {PATIENCE} s until {what}"
            time.sleep(_POLL_SECONDS)


@contextmanager
def _frozen(command: Command) -> Iterator[None]:
    process = psutil.Process(command.process.pid)
    pids = [each.pid for each in (process, *process.children(recursive=True))]
    send_signal(pids, signal.SIGSTOP)
    try:
        yield
    finally:
        send_signal(pids, signal.SIGCONT)


def run_job(folder: Path, faults: Sequence[Fault]) -> JobOutcome:
    """Inject the faults into one job. `folder` is new, and receives the machines' files and output.

    Raises:
        AssertionError: If the job fails or hangs, or a machine does not return.
    """
    folder.mkdir(parents=True)
    with Wan() as wan, Machines(folder.absolute(), wan) as machines:
        job = PoolJob(folder.absolute(), wan, machines)
        pauses = []
        for fault in faults:
            print(time.strftime("%X"), fault, file=sys.stderr)
            pauses.append((fault, job.suffer(fault)))
        return job.finish(pauses)


def run_faults(count: int, logs: Path, seed: int = 0) -> list[JobOutcome]:
    return [run_job(logs / f"job-{index}", faults) for index, faults in enumerate(random_faults(count, seed))]


def summarize(outcomes: Sequence[JobOutcome]) -> Outputs:
    pauses = [pair for outcome in outcomes for pair in outcome.pauses]
    yield (
        f"{sum(not outcome.problems() for outcome in outcomes)} of {len(outcomes)} jobs passed, with {len(pauses)} "
        f"faults in all. Of {sum(len(outcome.counts) for outcome in outcomes):,} samples, "
        f"{sum(count != 1 for outcome in outcomes for count in outcome.counts)} were not trained exactly once in "
        "their epoch, and the jobs reported "
        f"{sum(outcome.reported for outcome in outcomes)} as dropped. Each pair is the median and the maximum."
    )
    yield Header("fault", "faults", "seconds paused")
    for kind in KINDS:
        seconds = [pause for fault, pause in pauses if fault.kind == kind]
        yield kind, len(seconds), median_and_maximum(seconds)
    for outcome in outcomes:
        for problem in outcome.problems():
            yield f"**Failed:** {problem}."


def survival(quick: bool) -> Outputs:
    logs = ROOT / "build" / "pool-chaos"
    shutil.rmtree(logs, ignore_errors=True)
    yield from summarize(run_faults(1 if quick else DEFAULT_FAULTS, logs))


def main(args: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("logs", type=Path, help="a new folder for the machines' output")
    parser.add_argument("faults", type=int, nargs="?", default=DEFAULT_FAULTS)
    parser.add_argument("seed", type=int, nargs="?", default=0)
    options = parser.parse_args(args)
    outcomes = run_faults(options.faults, options.logs, options.seed)
    print(format_markdown(list(summarize(outcomes))))
    return int(any(outcome.problems() for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
