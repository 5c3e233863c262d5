"""Cleanup of aborted runs, found through a registry file per run and an environment variable.

Only processes keep an emulated network alive, so killing them removes the run. Normally the supervisor does so when its
parent exits, and the kernel kills the supervisor's children if it dies. What can remain are processes started by a
rank's own program when both were killed too quickly.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from geartrain.common.os_features import require_network_namespaces

RUN_ID_ENV = "GEARTRAIN_EMULATED_RUN"
"""Environment variable that holds the run's id in every process of a run."""

_KILL_WAIT_SECONDS = 5.0  # seconds that killed processes get to be gone; chosen


@dataclass(frozen=True)
class ProcessIdentity:
    """A PID and its start time in hundredths of a second since boot, which guards against PID reuse."""

    pid: int
    started: int

    @staticmethod
    def from_pid(pid: int) -> ProcessIdentity | None:
        """Return the identity of process `pid`, or None if it has exited."""
        import psutil

        try:
            boot_time = psutil.boot_time()
            process = psutil.Process(pid)
            if process.status() in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
                return None
            return ProcessIdentity(pid, round(100 * (process.create_time() - boot_time)))
        except psutil.Error:
            return None

    def alive(self) -> bool:
        """Return whether the process is still running."""
        return ProcessIdentity.from_pid(self.pid) == self


def run_registry_dir() -> Path:
    """Return the directory that lists this user's runs for cleanup after a crash, creating it if needed."""
    path = Path(os.environ.get("XDG_RUNTIME_DIR") or tempfile.gettempdir(), f"geartrain-emulated-{os.getuid()}")
    path.mkdir(mode=0o700, exist_ok=True)
    if path.lstat().st_uid != os.getuid():
        raise PermissionError(f"{path} belongs to another user")
    return path


def new_run_folder() -> str:
    """Create a temporary run folder whose name includes this process's PID."""
    return tempfile.mkdtemp(prefix=_run_folder_prefix(os.getpid()))


def remove_run_folders(parent: int) -> None:
    """Remove the temporary run folders left by the killed process with PID `parent`."""
    for path in Path(tempfile.gettempdir()).glob(f"{_run_folder_prefix(parent)}*"):
        shutil.rmtree(path, ignore_errors=True)


def _run_folder_prefix(pid: int) -> str:
    return f"geartrain-{pid}-"


def register_run(run: str, parent: int) -> Path:
    """Write a file noting that process `parent` owns `run`, for cleanup after a crash, and return its path."""
    path = run_registry_dir() / f"{run}.json"
    process = ProcessIdentity.from_pid(parent)
    assert process is not None, "a run has a parent"
    temp_path = path.with_suffix(".part")
    temp_path.write_text(json.dumps(asdict(process)))
    temp_path.rename(path)
    return path


def remove_stale_runs() -> None:
    """Kill the leftover processes of runs whose parent has died. Live runs are not touched."""
    require_network_namespaces()
    for path in sorted(run_registry_dir().glob("*.json")):
        try:
            parent = ProcessIdentity(**json.loads(path.read_text()))
        except (OSError, ValueError, TypeError):
            continue  # another process is removing or writing it
        if not parent.alive():
            kill_run_processes(path.stem)
            path.unlink(missing_ok=True)


def kill_run_processes(run: str, except_pid: int | None = None) -> None:
    """Kill a run's processes other than `except_pid`, and wait for them."""
    deadline = time.monotonic() + _KILL_WAIT_SECONDS
    while (remaining := [p for p in find_run_processes(run) if p.pid != except_pid]) and time.monotonic() < deadline:
        for process in remaining:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(process.pid, signal.SIGKILL)
        time.sleep(0.02)


def find_run_processes(run: str) -> Iterator[ProcessIdentity]:
    """Yield the processes whose environment contains the ID of `run`."""
    import psutil

    for pid in psutil.pids():
        with suppress(psutil.Error, OSError):
            if psutil.Process(pid).environ().get(RUN_ID_ENV) == run and (identity := ProcessIdentity.from_pid(pid)):
                yield identity
