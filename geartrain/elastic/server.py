"""Configures and runs the `nats-server` of elastic jobs, which only authenticates and relays. It needs no PyTorch."""

from __future__ import annotations

import atexit
import errno
import ipaddress
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import NoReturn, Self

import psutil
from pydantic import TypeAdapter, ValidationError

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.options import Option
from geartrain.common.os_features import require_posix
from geartrain.common.output_files import lock_folder, make_folder, wrap_write_errors, write_private_file
from geartrain.elastic.credentials import Credentials, create_credentials
from geartrain.elastic.invite import Invite, split_address

_ALL_INTERFACES = "0.0.0.0"  # nats-server then accepts IPv6 too
_OLDEST_VERSION = (2, 9)  # the oldest that we test
_SYSTEM_FOLDERS = ("/usr/local/sbin", "/usr/sbin")  # Debian installs it there, outside an ordinary user's PATH
_USER = "everyone"
_START_SECONDS = 60
_STOP_SECONDS = 5

_INSTALL_ADVICE = """\
  only this machine needs it; install it with one of
      sudo apt install nats-server
      brew install nats-server
      conda install -c conda-forge nats-server"""

_CONFIG = """\
# `geartrain serve` writes this file at each start.
listen: "{listen}"
tls {{ cert_file: "server.pem", key_file: "server.pem", timeout: 10 }}
authorization {{ user: "{user}", password: "{token}", timeout: 20 }}
max_payload: 1MB

# Tolerate slow links, but drop the connections of a node that has changed its address.
max_pending: 64MB
write_deadline: "60s"
ping_interval: "10s"
ping_max: 6
"""


def serve(address: str, out: str | os.PathLike[str], *, min_nodes: int = 1) -> JobServer:
    """Start a server for elastic jobs in the background, and write its invite to the file `out/invite`.

    The server runs until it is stopped, its `with` block ends, or this process ends. It keeps nothing of a job, so
    it can serve one after the other. The same arguments start it again with the same invite.

    Args:
        address: `HOST:PORT` at which the nodes reach this machine. If HOST is `localhost` or the IP address of one
            of its interfaces, the server listens only there, and otherwise on all. Port 0 picks a free port.
        out: A local folder for the credentials.
        min_nodes: The main node waits while its job has fewer nodes, instead of training with those that it has.

    Raises:
        ConfigurationError: If `nats-server` is missing or too old, or the address or the folder cannot be used.
        RunError: If `nats-server` fails to start.
    """
    require_posix("the server of an elastic job")
    if "://" in os.fspath(out):
        raise ConfigurationError("the server needs a local folder, but {} is a URL", Option("out"))
    server = JobServer(address, Path(out).expanduser(), min_nodes)
    server.start()
    return server


class JobServer:
    """A `nats-server` process. Create it with `serve`.

    Attributes:
        invite: The secret that admits a node.
        invite_path: The file that contains it.
        listen_address: The `HOST:PORT` on which the server listens.
        is_resumed: Whether the folder already had credentials at the last start.
        has_new_invite: Whether that start changed the invite.
        log_path: The output of `nats-server` since the last start.
        pid: Its process ID.
    """

    invite: Invite
    listen_address: str
    is_resumed: bool
    has_new_invite: bool
    pid: int

    def __init__(self, address: str, folder: Path, min_nodes: int) -> None:
        if min_nodes < 1:
            raise ConfigurationError("{} must be at least 1, but is {}", Option("min_nodes"), min_nodes)
        self._host, self._port = split_address(address)
        self._min_nodes = min_nodes
        self._folder = folder
        self._private_folder = folder / "nats"
        self._cleanup = ExitStack()
        self.invite_path = folder / "invite"
        self.log_path = self._private_folder / "server.log"

    def start(self) -> None:
        """Start the server, also after `stop`, and return once it accepts connections."""
        program = find_nats_server()
        interface = _listening_interface(self._host)
        self._make_folders()
        with ExitStack() as cleanup:
            cleanup.enter_context(lock_folder(self._private_folder))
            credentials = self._load_or_create_credentials()
            previous_invite = self._read_invite()
            port = self._port
            if port == 0 and previous_invite is not None:
                _, port = split_address(previous_invite.address)
            port = _available_port(interface, port)
            self.listen_address = f"{interface}:{port}"

            config = _CONFIG.format(listen=self.listen_address, user=_USER, token=credentials.token)
            write_private_file(self._private_folder / "server.conf", config)
            write_private_file(self._private_folder / "server.pem", credentials.certificate + credentials.private_key)
            command = [program, "-c", "server.conf"]
            self._process = cleanup.enter_context(_run_process(command, self._private_folder, self.log_path))
            self.pid = self._process.pid
            self._wait_until_ready()

            # The invite comes last, so that a script can wait for its file.
            self.invite = Invite(
                address=f"{self._host}:{port}",
                ca=credentials.certificate,
                user=_USER,
                token=credentials.token,
                min_nodes=self._min_nodes,
            )
            self.has_new_invite = self.invite != previous_invite
            self.invite.write(self.invite_path)
            self._cleanup = cleanup.pop_all()
        atexit.register(self.stop)

    @property
    def is_running(self) -> bool:
        """Whether the `nats-server` process is alive."""
        return self._process.poll() is None

    @property
    def local_invite(self) -> Invite:
        """The invite for this machine, which may be unable to reach its own public address from behind NAT."""
        host, port = split_address(self.listen_address)
        if host == _ALL_INTERFACES:
            host = "127.0.0.1"
        return replace(self.invite, address=f"{host}:{port}")

    def wait(self) -> NoReturn:
        """Block for as long as the server runs. Raises `RunError` if it ends."""
        code = self._process.wait()
        self.stop()
        if code < 0:
            raise self._failure(f"was killed by signal {-code}")
        raise self._failure(f"exited with code {code}")

    def stop(self) -> None:
        """Stop the server. A main node trains alone until it returns."""
        self._cleanup.close()
        atexit.unregister(self.stop)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def _make_folders(self) -> None:
        make_folder(self._folder)
        with wrap_write_errors(self._private_folder):
            if not any(self._folder.iterdir()):  # keep the secrets out of the user's repository
                (self._folder / ".gitignore").write_text("*\n", encoding="utf-8")
            self._private_folder.mkdir(mode=0o700, exist_ok=True)

    def _load_or_create_credentials(self) -> Credentials:
        path = self._private_folder / "credentials.json"
        adapter = TypeAdapter(Credentials)
        self.is_resumed = path.exists()
        if self.is_resumed:
            with suppress(ValidationError):  # it quotes its input, so it must not be chained
                return adapter.validate_json(path.read_bytes())
        if self.is_resumed or self.invite_path.exists() or any(self._private_folder.glob("server.*")):
            raise ConfigurationError(
                "{} has a server's files, but {} is missing or damaged\n"
                "  restore it, or set {} to a new folder and give the nodes the new invite",
                self._folder,
                path,
                Option("out"),
            )
        credentials = create_credentials()
        write_private_file(path, adapter.dump_json(credentials).decode())
        return credentials

    def _read_invite(self) -> Invite | None:
        try:
            return Invite.load(self.invite_path)
        except ConfigurationError:
            return None

    def _wait_until_ready(self) -> None:
        deadline = time.monotonic() + _START_SECONDS
        while b"Server is ready" not in self.log_path.read_bytes():
            if self._process.poll() is not None:
                raise self._failure("failed to start")
            if time.monotonic() > deadline:
                raise self._failure(f"was not ready after {_START_SECONDS} s")
            time.sleep(0.02)

    def _failure(self, problem: str) -> RunError:
        last_line = self.log_path.read_text(encoding="utf-8", errors="replace").strip().rpartition("\n")[2]
        return RunError(f"nats-server {problem}\n  its log, {self.log_path}, ends with: {last_line}")


def find_nats_server() -> str:
    """Return the path of `nats-server`. Raises `ConfigurationError` if it is missing or too old."""
    folders = [*os.get_exec_path(), os.path.dirname(sys.executable), *_SYSTEM_FOLDERS]
    program = shutil.which("nats-server", path=os.pathsep.join(folders))
    if program is None:
        raise ConfigurationError(f"the program nats-server is not installed\n{_INSTALL_ADVICE}")
    output = subprocess.run([program, "-v"], capture_output=True, text=True, check=False).stdout
    version = re.search(r"(\d+)\.(\d+)", output)
    if version is not None and (int(version[1]), int(version[2])) < _OLDEST_VERSION:
        oldest = ".".join(map(str, _OLDEST_VERSION))
        raise ConfigurationError(f"{program} has version {version[0]}; expected {oldest} or later\n{_INSTALL_ADVICE}")
    return os.path.abspath(program)


def _listening_interface(host: str) -> str:
    """Return the address on which to listen, so that nodes can connect to `host`."""
    if host == "localhost":
        return "127.0.0.1"
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        # A name may resolve differently here. Debian, for one, maps a machine's own name to loopback.
        return _ALL_INTERFACES
    if address.is_unspecified:
        raise ConfigurationError(
            "nodes cannot connect to {}\n  set {} to the name or IP address at which they reach this machine",
            host,
            Option("address"),
        )
    try:
        _bind(host, 0)
    except OSError:  # a router or a cloud provider forwards this address
        return _ALL_INTERFACES
    return host


def _available_port(interface: str, port: int) -> int:
    """Return `port`, or a free one if it is 0. Raises `ConfigurationError` if the server could not listen on it."""
    try:
        return _bind(interface, port)
    except OSError as error:
        advice = "choose a port above 1023"
        if error.errno == errno.EADDRINUSE:
            advice = "choose another port; each server needs its own, and a system service of NATS takes 4222"
        raise ConfigurationError(f"cannot listen on port {port}: {error.strerror}\n  {advice}") from None


def _bind(interface: str, port: int) -> int:
    family = socket.AF_INET6 if interface.startswith("[") else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((interface.strip("[]"), port))
        return int(probe.getsockname()[1])


@contextmanager
def _run_process(command: list[str], folder: Path, log_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program until the block ends, or until this process dies, even of SIGKILL."""
    with wrap_write_errors(log_path):
        log = log_path.open("wb")
    with log:
        process = subprocess.Popen(
            command, cwd=folder, env=_server_environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    with ExitStack() as cleanup:
        cleanup.callback(_terminate, process)
        # `read` returns when the system closes our end of the pipe. Unlike PR_SET_PDEATHSIG, that works on macOS.
        watchdog = subprocess.Popen(
            ["/bin/sh", "-c", f"read line; kill -KILL {process.pid}"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        cleanup.enter_context(watchdog)
        cleanup.callback(watchdog.kill)
        yield process


def _server_environment() -> dict[str, str]:
    """The server allocates a buffer for each chunk and keeps little, so Go's default would collect garbage nonstop."""
    return {"GOGC": "1000", "GOMEMLIMIT": str(psutil.virtual_memory().total // 4), **os.environ}


def _terminate(process: subprocess.Popen[bytes]) -> None:
    try:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_STOP_SECONDS)
    finally:
        process.kill()
        process.wait()
