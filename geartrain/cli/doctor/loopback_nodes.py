"""Runs a script with the real `run` and `join`, on a private pool of two nodes within this machine."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from geartrain.common.errors import RunError
from geartrain.pool.cards import visible_cards
from geartrain.pool.processes import ScriptProcesses
from geartrain.pool.server import POOL_VARIABLE, serve

_TIMEOUT_SECONDS = 300.0
_POLL_SECONDS = 0.05
_SHOWN_LINES = 4
_NODE_FAILED = re.compile("The node (?:failed|cannot help)")

# The caller may itself be a rank of a launcher, or a node of the user's own pool.
_FOREIGN_VARIABLES = (
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "MASTER_", "TORCHELASTIC_"),
    *("SLURM_", "OMPI_", "PMI_", "MPI_", "GEARTRAIN_JOIN", "GEARTRAIN_MAIN", "GEARTRAIN_RESUME", "GEARTRAIN_END_FILE"),
)


def run_on_two_nodes(arguments: Sequence[str], project: Path, folder: Path) -> str:
    """Return the output of `geartrain run` with these arguments in `project`. The pool's files go into `folder`.

    The script waits for the second node. Each gets its own GPU if there are two. No process is left.

    Raises:
        RunError: If either node fails, or the job takes over five minutes.
    """
    logs = [folder / "run.log", folder / "join.log"]
    with ExitStack() as cleanup:
        server = cleanup.enter_context(serve("127.0.0.1:0", folder / "pool-0"))
        server.add_invite("second").write(folder / "invite")
        commands = [
            ["run", "--workers", "1", "--min-nodes", "2", *arguments],
            ["join", "--workers", "1", str(folder / "invite")],
        ]
        processes = []
        for index, command in enumerate(commands):
            with logs[index].open("wb") as log:
                command = [sys.executable, "-m", "geartrain", *command]
                processes.append(ScriptProcesses(command, _environment(folder, index), 1, folder=project, log=log))
            cleanup.callback(processes[-1].kill)
        run, join = processes
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while (code := run.poll()) is None:
            if join.poll() is not None or _NODE_FAILED.search(_read(logs[1])):
                raise _failure("the second node has failed", logs[1], folder)
            if time.monotonic() > deadline:
                raise _failure("the job has not ended within five minutes", logs[0], folder)
            time.sleep(_POLL_SECONDS)
    if code != 0:
        raise _failure(f"the script has ended with exit code {code}", logs[0], folder)
    return _read(logs[0])


def _environment(folder: Path, index: int) -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(_FOREIGN_VARIABLES)}
    environment.update({POOL_VARIABLE: str(folder / f"pool-{index}"), "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"})
    if cards := visible_cards():  # nodes may share one, since they use no NCCL
        environment["CUDA_VISIBLE_DEVICES"] = cards[index % len(cards)]
    return environment


def _read(log: Path) -> str:
    return log.read_text(errors="replace")


def _failure(problem: str, log: Path, folder: Path) -> RunError:
    """Return an error with the end of `log`, whose cause has the output of both scripts."""
    error = RunError("{}", "\n  ".join([problem, *map(str.strip, _read(log).splitlines()[-_SHOWN_LINES:])]))
    outputs = [folder / "run.log", *folder.glob("pool-1/machines/*/node.log")]
    error.__cause__ = RuntimeError("\n".join(map(_read, outputs)))
    return error
