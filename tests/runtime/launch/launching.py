"""Starts processes with the variables that a launcher sets."""

import os
import random
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

from tests.python_path import python_path

ROOT = Path(__file__).parents[3]
# Below the ports that the kernel assigns, and below the default ports of launchers.
PORTS = range(10_000, 15_000)


def free_port() -> int:
    """Return a port for a server that starts later.

    A port from `bind(0)` would not do: until the server starts, the kernel may give it to any other socket.
    """
    for port in random.SystemRandom().sample(PORTS, 100):  # tests seed the global generator
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise RuntimeError(f"found no free port in {PORTS}")


def srun_variables(rank, *, tasks, port):
    """Return the variables of a process that `srun -N1 -n TASKS` starts."""
    return {
        "SLURM_JOB_ID": "1",
        "SLURM_STEP_ID": "0",
        "SLURM_STEP_NODELIST": "n1",
        "SLURM_STEP_NUM_TASKS": str(tasks),
        "SLURM_STEP_TASKS_PER_NODE": str(tasks),
        "SLURM_PROCID": str(rank),
        "SLURM_LOCALID": str(rank),
        "SLURM_NODEID": "0",
        "MASTER_PORT": str(port),
    }


def srun(command, folder, *, tasks, port):
    """Start the processes that `srun -N1 -n TASKS COMMAND` would, each with its own pipes."""
    started = []
    for rank in range(tasks):
        environ = {**os.environ, "PYTHONPATH": python_path(ROOT), **srun_variables(rank, tasks=tasks, port=port)}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        started.append(subprocess.Popen(command, cwd=folder, env=environ, **pipes))
    return started
