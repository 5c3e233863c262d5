"""Starts processes with the variables that a launcher sets."""

import os
import socket
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[3]


def free_port() -> int:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return int(free.getsockname()[1])


def srun(command, folder, *, tasks, port):
    """Start the processes that `srun -N1 -n TASKS COMMAND` would, each with its own pipes."""
    started = []
    for rank in range(tasks):
        launch_env = {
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
        environ = {**os.environ, "PYTHONPATH": str(ROOT), **launch_env}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        started.append(subprocess.Popen(command, cwd=folder, env=environ, **pipes))
    return started
