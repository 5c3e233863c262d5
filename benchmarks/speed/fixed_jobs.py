"""Fixed jobs on a pool of three machines at 1 Gbit/s: their steps against torchrun's, and a restart after a kill."""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import psutil

from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import format_ms
from benchmarks.common.wan import Wan
from geartrain.checkpoint.final_model import read_final_weights
from geartrain.pool.server import JobServer
from geartrain.reports.loader import read_run

STRATEGIES = ("pipeline", "gear", "parameter_server")
MACHINES = ("main", "laptop", "attic")
TASK = ["--task", "digits:hidden_size=1024", "--batch", "384"]
GEARTRAIN = [sys.executable, "-m", "geartrain"]


class _ThreeMachines:
    """Network namespaces that can reach each other, as torchrun needs. Each has its own folder for the pool."""

    def __init__(self, stack: ExitStack) -> None:
        self.root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (self.root / "project").mkdir()
        self.wan = stack.enter_context(Wan())
        stack.callback(JobServer(self.root / "main").stop_any)
        for name in MACHINES:
            self.wan.add(name, mbit=1000)
        self.invites = {}
        self.joins = {}
        for name in MACHINES[1:]:
            output, _ = self.start("main", [*GEARTRAIN, "invite", name], stdout=subprocess.PIPE).communicate()
            self.invites[name] = next(word for word in output.split() if word.startswith("gt1-"))
            self.join(name)

    def start(self, name: str, command: list[str], **pipes: int) -> subprocess.Popen:
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "GEARTRAIN_POOL": str(self.root / name)}
        pipes = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, **pipes}
        return self.wan.popen(name, command, cwd=self.root / "project", env=environment, text=True, **pipes)

    def join(self, name: str) -> None:
        self.joins[name] = self.start(name, [*GEARTRAIN, "join", self.invites[name]])

    def kill_and_wipe(self, name: str) -> None:
        join = psutil.Process(self.joins[name].pid)
        processes = [join, *join.children(recursive=True)]
        for process in processes:
            process.suspend()  # or a watchdog would let the ranks save
        for process in processes:
            process.kill()
        self.joins[name].wait()
        shutil.rmtree(self.root / name)

    def train_on_pool(self, flags: list[str], out: str, **pipes: int) -> subprocess.Popen:
        command = [*GEARTRAIN, "train", "--pool", "--nodes=3", *TASK, *flags, f"--out={self.root / out}", "--overwrite"]
        return self.start("main", command, **pipes)

    def train_under_torchrun(self, flags: list[str], out: str) -> list[subprocess.Popen]:
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes=3"]
        torchrun.append(f"--master-addr={self.wan.address('main')}")
        train = ["-m", "geartrain", "train", *TASK, *flags, f"--out={self.root / out}", "--overwrite"]
        return [self.start(name, [*torchrun, f"--node-rank={rank}", *train]) for rank, name in enumerate(MACHINES)]

    def step_time(self, processes: list[subprocess.Popen], out: str) -> float:
        assert not any(process.wait(600) for process in processes), f"the run in {out} has failed"
        return read_run(self.root / out).timing.step_time

    def weight_difference(self, first: str, second: str) -> float:
        ours, theirs = (read_final_weights(self.root / out / "final-weights") for out in (first, second))
        return max((ours[name] - theirs[name]).abs().max().item() for name in theirs)


def _read_until(process: subprocess.Popen, text: str) -> None:
    assert any(text in line for line in process.stderr), f"the run has ended without {text!r}"


def _time_restart(machines: _ThreeMachines, flags: list[str]) -> float:
    """Return the seconds from a kill to the end of the next step. The machine returns at once, with an empty disk."""
    run = machines.train_on_pool([*flags, "--checkpoint-every=5"], "killed", stderr=subprocess.PIPE)
    while not list(machines.root.glob("killed/checkpoints/*/checkpoint.json")):
        assert run.poll() is None, "the run has failed"
        time.sleep(0.02)
    begin = time.monotonic()
    machines.kill_and_wipe("laptop")
    machines.join("laptop")
    _read_until(run, "resuming on")
    _read_until(run, "samples/s")
    seconds = time.monotonic() - begin
    run.communicate()
    return seconds


def against_torchrun(quick: bool) -> Outputs:
    with ExitStack() as stack:
        machines = _ThreeMachines(stack)
        yield Header("strategy", "step under torchrun", "on the pool", "ratio", "largest difference of a weight")
        for strategy in STRATEGIES[-1:] if quick else STRATEGIES:
            flags = [f"--strategy={strategy}", "--steps=40"]
            theirs, ours = [], []
            for _ in range(1 if quick else 3):
                theirs.append(machines.step_time(machines.train_under_torchrun(flags, "torchrun"), "torchrun"))
                ours.append(machines.step_time([machines.train_on_pool(flags, "pool")], "pool"))
            peer, own = statistics.median(theirs), statistics.median(ours)
            difference = machines.weight_difference("pool", "torchrun")
            yield f"`{strategy}`", format_ms(peer), format_ms(own), f"{own / peer:.2f}", f"{difference:.0e}"
        seconds = _time_restart(machines, flags)
        yield (
            f"After a machine was killed and wiped, `{strategy}` finished its next step in {seconds:.0f} s. "
            f"Its final weights differ by {machines.weight_difference('killed', 'pool'):.0e} from those without a loss."
        )
