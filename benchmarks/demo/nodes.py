"""A pool whose nodes are on this machine, each with one core."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

import geartrain as gt
from benchmarks.common.processes import MALLOC_ENV, kill_tree, pinned_to
from benchmarks.demo.output import say, say_command
from benchmarks.demo.project import JOB

GEARTRAIN = [sys.executable, "-m", "geartrain"]


@dataclass(frozen=True)
class Node:
    """Stands for a machine with one core and no GPU. `folder` holds its pool and its temporary files."""

    folder: Path
    core: int

    @contextmanager
    def start(self, command: Sequence[str], cwd: Path) -> Iterator[subprocess.Popen[str]]:
        """Start a command, and end it with all its descendants when the block ends."""
        self.folder.mkdir(exist_ok=True)
        variables = {
            "GEARTRAIN_POOL": str(self.folder),
            "TMPDIR": str(self.folder),
            **MALLOC_ENV,
            "OMP_NUM_THREADS": "1",
            "MKL_NUM_THREADS": "1",
            "CUDA_VISIBLE_DEVICES": "",
            "PYTHONUNBUFFERED": "1",
        }
        with pinned_to(self.core):
            process = subprocess.Popen(
                command,
                cwd=cwd,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        with process:
            try:
                yield process
            finally:
                kill_tree(process)


def choose_cores() -> tuple[int, int]:
    """Return a core for each node. They are the same if there is only one."""
    if not hasattr(os, "sched_getaffinity"):
        return 0, min(1, (os.cpu_count() or 1) - 1)
    cores = sorted(os.sched_getaffinity(0))
    first_siblings = hardware_threads_of(cores[0])
    others = [core for core in cores if hardware_threads_of(core) != first_siblings]
    return cores[0], others[0] if others else cores[-1]


def hardware_threads_of(core: int) -> str:
    try:
        return Path(f"/sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list").read_text()
    except OSError:
        return str(core)


class LocalPool:
    """A main and a second node, and a temporary `folder` for their work. All is removed when `stack` ends."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._joins: list[subprocess.Popen[str]] = []
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="geartrain-demo-")))
        main_core, second_core = choose_cores()
        self.main = Node(self.folder / "main", main_core)
        self.second = Node(self.folder / "second", second_core)
        # `invite` would start this server in the background, where it would outlive the demo.
        stack.enter_context(gt.serve("127.0.0.1:0", self.main.folder))

    def add(self, node: Node) -> None:
        """Invite a node, and wait until it has joined."""
        name = node.folder.name
        say_command(["geartrain", "invite", name])
        with self.main.start([*GEARTRAIN, "invite", name], self.folder) as process:
            invite = read_until(process, r"gt1-\S+")
        say(f"$ geartrain join {invite[:12]}...   # on the {name} node")
        self._joins.append(self._stack.enter_context(node.start([*GEARTRAIN, "join", invite], self.folder)))
        read_until(self._joins[-1], "Connected")

    def kill_second_script(self) -> None:
        """Kill the training process that `geartrain join` has started, without any warning."""
        for child in psutil.Process(self._joins[0].pid).children():
            with suppress(psutil.Error):
                if JOB[0] in child.cmdline():
                    child.kill()


def read_until(process: subprocess.Popen[str], pattern: str) -> str:
    """Return the first match in the output of a process. Exit with that output if there is none."""
    output = ""
    for line in process.stdout:
        output += line
        if match := re.search(pattern, line):
            return match[0]
    raise SystemExit(f"A command of the demo has failed:\n{output}")
