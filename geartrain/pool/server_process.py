"""Configures, starts and stops the process `nats-server`, which only authenticates and relays."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
from pydantic import BaseModel

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.output_files import wrap_write_errors, write_private_file
from geartrain.common.stored_formats import POOL
from geartrain.pool.nats_program import install_nats_server
from geartrain.pool.users import Credentials

_START_SECONDS = 60
_STOP_SECONDS = 5

_CONFIG = """\
# geartrain writes this file at each start, and whenever the invites change.
listen: "{listen}"
tls {{ cert_file: "server.pem", key_file: "server.pem", timeout: 10 }}
authorization {{ timeout: 20, users: {users} }}
max_payload: 1MB

# Tolerate slow links, but drop the connections of a node that has changed its address.
max_pending: 64MB
write_deadline: "60s"
ping_interval: "10s"
ping_max: 6
"""


class RunningServer(BaseModel):
    """Tells other commands about the running server. The start time distinguishes it from a later process."""

    pid: int
    start_time: float
    listen_address: str
    is_background: bool
    has_companion: bool = False


class ServerProcess:
    """The `nats-server` whose configuration and log are in `folder`, whichever command has started it."""

    def __init__(self, folder: Path) -> None:
        self.log_path = folder / "server.log"
        self._folder = folder
        self._record_path = folder / "process.json"

    def last_started(self) -> RunningServer:
        """Return the record of the last start."""
        return POOL.read(self._record_path, RunningServer, remedy="stop the pool's nats-server, and delete the file")

    def running(self) -> RunningServer | None:
        """Return the record of the server, if it is alive."""
        try:
            process = self.last_started()
        except ConfigurationError:
            if self._record_path.exists():  # checked afterwards, since `serve --stop` may delete it at any time
                raise
            return None
        return process if is_alive(process) else None

    @contextmanager
    def start(
        self, credentials: Credentials, listen_address: str, *, is_background: bool
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Yield the server once it accepts connections. It keeps running, unless the block raises."""
        self._write_config(credentials, listen_address)
        command = [install_nats_server(), "-c", "server.conf"]
        # The server allocates a buffer for each chunk and keeps little, so Go's default would collect garbage nonstop.
        environment = {"GOGC": "1000", "GOMEMLIMIT": str(psutil.virtual_memory().total // 4), **os.environ}
        with wrap_write_errors(self.log_path), self.log_path.open("wb") as log:
            child = subprocess.Popen(
                command,
                cwd=self._folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=is_background,
            )
        with ExitStack() as cleanup:
            cleanup.callback(terminate, child)
            self._wait_for_log(b"Server is ready", 0, lambda: child.poll() is None, "failed to start")
            process = RunningServer(
                pid=child.pid,
                start_time=_start_time(child.pid),
                listen_address=listen_address,
                is_background=is_background,
            )
            write_private_file(self._record_path, POOL.dump(process))
            self._start_companion(process, credentials)
            yield child
            cleanup.pop_all()

    def reload(self, credentials: Credentials) -> None:
        """Make a running server use the new users."""
        running = self.running()
        if running is None:
            return
        self._write_config(credentials, running.listen_address)
        offset = self.log_path.stat().st_size
        os.kill(running.pid, signal.SIGHUP)
        self._wait_for_log(b"Reloaded server configuration", offset, lambda: is_alive(running), "failed to reload")
        self._start_companion(running, credentials)

    def stop(self) -> bool:
        """Stop the server, and return whether it was running."""
        running = self.running()
        if running is None:
            return False
        self._record_path.unlink(missing_ok=True)
        deadline = time.monotonic() + _STOP_SECONDS
        with suppress(ProcessLookupError):
            os.kill(running.pid, signal.SIGTERM)
            while is_alive(running):
                if time.monotonic() > deadline:
                    os.kill(running.pid, signal.SIGKILL)
                time.sleep(0.02)
        return True

    def check_exit(self, code: int) -> None:
        """Raise `RunError` for a server that has ended with `code`, unless `stop` has ended it."""
        if self._record_path.exists():
            raise self._failure(f"was killed by signal {-code}" if code < 0 else f"exited with code {code}")

    def _start_companion(self, running: RunningServer, credentials: Credentials) -> None:
        """Start `geartrain.pool.companion` once there are other machines. It ends with the server."""
        if running.has_companion or len(credentials.users) == 1:
            return
        write_private_file(self._record_path, POOL.dump(running.model_copy(update={"has_companion": True})))
        log_path = self._folder / "companion.log"
        with wrap_write_errors(log_path), log_path.open("wb") as log:
            child = subprocess.Popen(
                [sys.executable, "-P", "-m", "geartrain.pool.companion", self._folder.parent, str(running.pid)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        threading.Thread(target=child.wait, name="pool's companion", daemon=True).start()

    def _write_config(self, credentials: Credentials, listen_address: str) -> None:
        users = [
            {"user": name, "password": user.token, "permissions": credentials.permissions_of(name)}
            for name, user in credentials.users.items()
        ]
        config = _CONFIG.format(listen=listen_address, users=json.dumps(users, indent=2))
        write_private_file(self._folder / "server.conf", config)
        write_private_file(self._folder / "server.pem", credentials.certificate + credentials.private_key)

    def _wait_for_log(self, text: bytes, offset: int, is_alive: Callable[[], bool], problem: str) -> None:
        deadline = time.monotonic() + _START_SECONDS
        with self.log_path.open("rb") as log:
            log.seek(offset)
            output = b""
            while text not in (output := output + log.read()):
                if not is_alive() or time.monotonic() > deadline:
                    raise self._failure(problem)
                time.sleep(0.02)

    def _failure(self, problem: str) -> RunError:
        last_line = self.log_path.read_text(encoding="utf-8", errors="replace").strip().rpartition("\n")[2]
        return RunError(f"nats-server {problem}\n  its log, {self.log_path}, ends with: {last_line}")


def _start_time(pid: int) -> float:
    """Return the seconds from the machine's boot to the start of a process, which setting the clock does not change."""
    return float(psutil.Process(pid).create_time() - psutil.boot_time())


def is_alive(process: RunningServer) -> bool:
    """Return whether the process of a record still runs."""
    try:
        is_same = abs(_start_time(process.pid) - process.start_time) < 2
        found = psutil.Process(process.pid)
        return is_same and found.name() == "nats-server" and found.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


def terminate(process: subprocess.Popen[bytes]) -> None:
    """End a server that this process has started."""
    try:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_STOP_SECONDS)
    finally:
        process.kill()
        process.wait()
