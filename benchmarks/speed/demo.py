"""The demo's job on two nodes, with and without its kill, against one node and torchrun's DDP."""

from __future__ import annotations

import io
import shutil
import socket
import sys
from contextlib import ExitStack, redirect_stdout
from pathlib import Path

from benchmarks.common.processes import require_idle_machine
from benchmarks.common.results import Header, Outputs
from benchmarks.demo.nodes import GEARTRAIN, LocalPool
from benchmarks.demo.project import JOB, choose_num_steps, write_project
from benchmarks.demo.runs import TimedRun, run_job
from benchmarks.demo.training import SECONDS_ALONE

ROUNDS = 3

_DDP_SCRIPT = Path(__file__).with_name("demo_ddp.py")


def run_ddp(pool: LocalPool, project: Path, num_steps: int) -> TimedRun:
    """Start torchrun on both nodes at once."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--master-addr=127.0.0.1"]
    first, second = (
        [*torchrun, f"--master-port={port}", f"--node-rank={rank}", _DDP_SCRIPT.name, *JOB[1:]] for rank in range(2)
    )
    with pool.second.start(second, project):  # its pipe holds all that it prints
        return run_job("DDP", pool.main, first, project, num_steps)


def printed_speedup(run: TimedRun) -> str:
    """Return the figure in the last line of `geartrain run`."""
    return run.messages[-1].partition(" times as fast")[0].rpartition(": ")[2]


def speedups(quick: bool) -> Outputs:
    yield Header("round", "run", "whole command, s", "speedup", "of DDP's", "`run` prints", "held-out loss")
    with ExitStack() as stack:
        pool = LocalPool(stack)
        project = pool.folder / "project"
        num_steps = choose_num_steps(0 if quick else SECONDS_ALONE)
        write_project(project, num_steps)
        shutil.copy(_DDP_SCRIPT, project)
        with redirect_stdout(io.StringIO()):
            pool.add(pool.second)
        command = [*GEARTRAIN, "run", *JOB]
        for index in range(1, 2 if quick else ROUNDS + 1):  # the methods take turns, because the machine's speed drifts
            if not quick:
                require_idle_machine()
            with redirect_stdout(io.StringIO()):
                alone = run_job("one node", pool.main, [sys.executable, *JOB], project, num_steps)
                ddp = run_ddp(pool, project, num_steps)
                ours = [
                    run_job(name, pool.main, command, project, num_steps, kill)
                    for name, kill in (("geartrain", None), ("with the kill", pool.kill_second_script))
                ]
            for run in (alone, ddp, *ours):
                cells = (f"{ddp.seconds / run.seconds:.0%}", printed_speedup(run)) if run in ours else ("-", "-")
                speedup = f"{alone.seconds / run.seconds:.2f}"
                yield index, run.name, f"{run.seconds:.1f}", speedup, *cells, f"{run.held_out_loss:.4f}"
