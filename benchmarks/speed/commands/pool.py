"""The cases of a pool on loopback. The CPU time of its server, and of a machine that has joined, is not counted."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from itertools import count
from pathlib import Path

import geartrain as gt
from benchmarks.speed.commands.case import Case, Work, Workspace

NATS_CLIENT = "`import nats`"


def _import_nats(space: Workspace) -> Work:
    return space.python("-c", "import nats")


def _create_pool(space: Workspace, num_invites: int) -> gt.JobServer:
    """Return the running server. Its first invite is that of `machine-0`."""
    server = space.enter_context(gt.serve("127.0.0.1:0", space.environment["GEARTRAIN_POOL"]))
    for index in range(num_invites):
        server.add_invite(f"machine-{index}")
    return server


@contextmanager
def _running(space: Workspace, arguments: list[str], ready: str, **variables: str) -> Iterator[None]:
    """Start a command, wait until it has printed `ready`, and end it after the block."""
    command = [sys.executable, "-m", "geartrain", *arguments]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=space.folder, env=space.environment | variables, **pipes) as process:
        try:
            assert any(ready in line for line in process.stdout), f"{arguments[0]} has ended"
            yield
        finally:
            process.terminate()
            process.communicate()


def _joined(space: Workspace, server: gt.JobServer) -> AbstractContextManager[None]:
    folder = space.new_folder()
    invite = server.add_invite("machine-0").encode()
    return _running(space, ["join", invite], "Connected", GEARTRAIN_POOL=str(folder), XDG_CACHE_HOME=str(folder))


def _invite(space: Workspace, size: int) -> tuple[Work, Work]:
    _create_pool(space, size)
    numbers = count()
    return lambda: space.command("invite", f"new-{next(numbers)}")(), _import_nats(space)


def _status(space: Workspace, size: int) -> tuple[Work, Work]:
    space.enter_context(_joined(space, _create_pool(space, size)))
    return space.command("status"), _import_nats(space)


def _status_function(space: Workspace, size: int) -> tuple[Work, Work]:
    invite = _create_pool(space, size).invite.encode()
    return lambda: gt.status(invite), _import_nats(space)


def _join(space: Workspace, size: int) -> tuple[Work, Work]:
    server = _create_pool(space, size)

    def join_and_leave() -> None:
        with _joined(space, server):
            pass

    return join_and_leave, _import_nats(space)


def _serve(space: Workspace, size: int) -> tuple[Work, Work]:
    _create_pool(space, size).stop()

    def start_and_stop() -> None:
        with _running(space, ["serve"], "127.0.0.1"):
            pass

    return start_and_stop, _import_nats(space)


def _serve_function(space: Workspace, size: int) -> tuple[Work, Work]:
    _create_pool(space, size).stop()
    return lambda: gt.serve(folder=space.environment["GEARTRAIN_POOL"]).stop(), _import_nats(space)


def _project(space: Workspace, script: str, num_files: int = 0) -> Path:
    """Return a folder with `script.py`, in a pool that one other machine has joined."""
    space.enter_context(_joined(space, _create_pool(space, 1)))
    folder = space.new_folder()
    (folder / "script.py").write_text(script)
    for index in range(num_files):
        (folder / f"module_{index}.py").write_text(f"value = {index}\n" * 500)
    return folder


def _run(space: Workspace, size: int) -> tuple[Work, Work]:
    folder = _project(space, "import torch", size)
    return space.command("run", "script.py", cwd=folder), space.python("script.py", cwd=folder)


def _logs(space: Workspace, size: int) -> tuple[Work, Work]:
    script = f"import time\nprint('a line of output\\n' * {size}, flush=True)\ntime.sleep(3)"
    space.command("run", "script.py", cwd=_project(space, script))()
    return space.command("logs", "machine-0"), _import_nats(space)


CASES = (
    Case("geartrain invite", "{} invites", 3, NATS_CLIENT, _invite),
    Case("geartrain join", "{} invites", 3, NATS_CLIENT, _join),
    Case("geartrain serve", "{} invites", 3, NATS_CLIENT, _serve),
    Case("gt.serve", "{} invites", 3, NATS_CLIENT, _serve_function),
    Case("geartrain status", "{} invites", 3, NATS_CLIENT, _status),
    Case("gt.status", "{} invites", 3, NATS_CLIENT, _status_function),
    Case("geartrain logs", "{} lines", 100, NATS_CLIENT, _logs),
    Case("geartrain run", "{} source files", 50, "`python script.py`", _run),
)
