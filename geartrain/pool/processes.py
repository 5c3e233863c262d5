"""The processes of a job's command on one machine: one, or one for each worker."""

from __future__ import annotations

import importlib.util
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

import psutil

from geartrain.common.errors import ConfigurationError
from geartrain.elastic.protocol import random_id
from geartrain.pool.cards import visible_cards
from geartrain.pool.orphans import run_when_orphaned
from geartrain.runtime.launch.launcher_env import make_torchrun_env

_OWNER_VARIABLE = "GEARTRAIN_SCRIPT_ID"  # marks all descendants, also those that leave the process group
_PYTHON = re.compile(r"python[0-9.]*")
_LAUNCHERS = {"torchrun", "torch.distributed.run", "accelerate", "deepspeed", "srun", "mpirun", "geartrain"}
_GRACE_SECONDS = 5.0


def is_python(word: str) -> bool:
    """Return whether a word of a command names a Python interpreter."""
    return _PYTHON.fullmatch(os.path.basename(word)) is not None


def is_extra_worker() -> bool:
    """Return whether this process is a further copy of a script that `ScriptProcesses` has started several times."""
    is_own = _OWNER_VARIABLE in os.environ and os.environ.get("TORCHELASTIC_RUN_ID") == os.environ[_OWNER_VARIABLE]
    return is_own and os.environ.get("RANK", "0") != "0"


def find_python() -> str:
    """Return the interpreter for scripts: this one if it has PyTorch, and otherwise the one on the PATH."""
    if importlib.util.find_spec("torch") is not None:
        return sys.executable
    return shutil.which("python") or shutil.which("python3") or sys.executable


def is_single_script(command: Sequence[str]) -> bool:
    """Return whether a command runs one Python script, and is not one that may start its own workers."""
    for index, word in enumerate(command):
        if os.path.basename(word) in _LAUNCHERS:
            return False
        if word.endswith(".py") or (word == "-m" and _LAUNCHERS.isdisjoint(command[index + 1 : index + 2])):
            return True
    return False


def default_num_ranks(command: Sequence[str], *, is_program: bool) -> int:
    """Return the number of a machine's ranks in a fixed job."""
    return 1 if is_program and not is_single_script(command) else max(len(visible_cards()), 1)


class ScriptProcesses:
    """Starts a command's workers with the variables of torchrun. Its agent would replace their exit code and input.

    Each has its own session, so it gets every signal exactly once: from `send_signal`, and not also from the terminal.
    They end when this process dies.

    Args:
        workers: Their number, or the variables of each if they are the ranks of a larger job.
        log: The file for all output. Without it, they use this process's, and the first one gets its input.

    Attributes:
        was_signalled: Whether they have been asked to stop.

    Raises:
        ConfigurationError: If the program cannot be started.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        workers: int | Sequence[Mapping[str, str]],
        *,
        folder: Path | None = None,
        log: IO[bytes] | None = None,
    ) -> None:
        self._id = random_id()
        self._workers: list[subprocess.Popen[bytes]] = []
        self._watchdogs = ExitStack()
        self._failure: tuple[int, float] | None = None  # the first exit code other than 0, and its time
        self.was_signalled = False
        if isinstance(workers, int):
            workers = _worker_variables(workers, self._id)
        try:
            for rank, variables in enumerate(workers):
                worker = subprocess.Popen(
                    command,
                    cwd=folder,
                    env={**environment, **variables, _OWNER_VARIABLE: self._id},
                    stdin=None if log is None and rank == 0 else subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
                self._workers.append(worker)
            arguments = [sys.executable, "-P", "-m", __name__, self._id, *(str(worker.pid) for worker in self._workers)]
            self._watchdogs.enter_context(run_when_orphaned(f"exec {shlex.join(arguments)}"))
        except (OSError, ValueError) as error:
            self.kill()
            raise ConfigurationError("cannot start {}: {}", command[0], getattr(error, "strerror", error)) from None

    def poll(self) -> int | None:
        """Return the exit code as a shell would, once all workers have ended. Stop the others after one has failed."""
        codes = [worker.poll() for worker in self._workers]
        failed = [code for code in codes if code]
        if failed and self._failure is None:
            self._failure = (failed[0] if failed[0] > 0 else 128 - failed[0], time.monotonic())
        if None not in codes:
            return 0 if self._failure is None else self._failure[0]
        # After a signal, the first worker may still be saving.
        if self._failure is not None and not self.was_signalled:
            waited = time.monotonic() - self._failure[1]
            if waited > 6 * _GRACE_SECONDS:
                self.kill()
            elif waited > _GRACE_SECONDS:
                self._signal_workers(signal.SIGTERM)
        return None

    def send_signal(self, signum: int) -> None:
        """Pass on a signal. The processes that a script has started get only those that a terminal would send."""
        self.was_signalled = self.was_signalled or signum in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)
        if signum in (signal.SIGTERM, signal.SIGUSR1):
            self._signal_workers(signum)
            return
        for worker in self._workers:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(worker.pid, signum)

    def kill(self) -> None:
        """Kill the workers and everything that they have started."""
        self.send_signal(signal.SIGKILL)
        _kill_descendants(self._id)
        for worker in self._workers:
            worker.wait()
        self.release()

    def release(self) -> None:
        """Let what the script has left in the background outlive this process."""
        self._watchdogs.close()

    def _signal_workers(self, signum: int) -> None:
        for worker in self._workers:
            worker.send_signal(signum)


def _kill_descendants(script_id: str) -> None:
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if process.environ().get(_OWNER_VARIABLE) == script_id:
                process.kill()


def _end_orphans(script_id: str, pids: Sequence[int]) -> None:
    """Let the workers of a process that has died save and leave, and then kill what is left."""
    workers = []
    for pid in pids:
        with suppress(psutil.Error):
            workers.append(psutil.Process(pid))
            workers[-1].terminate()
    deadline = time.monotonic() + 6 * _GRACE_SECONDS
    for worker in workers:
        with suppress(psutil.Error):
            while worker.status() != psutil.STATUS_ZOMBIE and time.monotonic() < deadline:
                time.sleep(0.1)
    _kill_descendants(script_id)


def _worker_variables(num_workers: int, run_id: str) -> list[dict[str, str]]:
    if num_workers == 1:
        return [{}]
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    workers = []
    for rank in range(num_workers):
        variables = make_torchrun_env(rank, [0] * num_workers, address="127.0.0.1", port=port, run_id=run_id)
        variables["TORCHELASTIC_USE_AGENT_STORE"] = "False"
        variables["OMP_NUM_THREADS"] = os.environ.get("OMP_NUM_THREADS", "1")
        workers.append(variables)
    return workers


if __name__ == "__main__":
    _end_orphans(sys.argv[1], [int(pid) for pid in sys.argv[2:]])
