"""Configures and runs the `nats-server` of a pool, which only authenticates and relays. It needs no PyTorch."""

from __future__ import annotations

import atexit
import errno
import ipaddress
import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Self

import psutil
from filelock import FileLock
from pydantic import BaseModel, ValidationError

from geartrain.common.errors import ConfigurationError, RunError, UnknownNameError
from geartrain.common.options import Option
from geartrain.common.os_features import require_posix
from geartrain.common.output_files import wrap_write_errors, write_private_file
from geartrain.network.connection import subject
from geartrain.network.invite import INVITE_PREFIX, OWNER, Invite, check_user_name, split_address
from geartrain.pool.nats_program import install_nats_server
from geartrain.pool.users import Credentials, PoolUser, create_credentials

POOL_VARIABLE = "GEARTRAIN_POOL"
"""The environment variable with the folder in which this machine keeps everything about its pool."""

DEFAULT_PORT = 4333  # a system service of NATS may have 4222

_ALL_INTERFACES = "0.0.0.0"  # nats-server then accepts IPv6 too
_LOOPBACK = "127.0.0.1"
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


def pool_folder() -> Path:
    """Return the folder with this machine's invite, the files of its jobs, and its server if it has one."""
    if os.environ.get(POOL_VARIABLE):
        return Path(os.environ[POOL_VARIABLE]).expanduser().absolute()
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state", "geartrain", "pool")


def serve(address: str | None = None, folder: str | os.PathLike[str] | None = None, *, min_nodes: int = 1) -> JobServer:
    """Start the server of a pool, and create the pool if it is new.

    The server runs until it is stopped, its `with` block ends, or this process ends. It keeps nothing of a job, and
    all invites remain valid when it starts again.

    Args:
        address: `HOST` or `HOST:PORT` at which other machines reach this one. Port 0 picks a free port. By default, the
            last one that was given, or else this machine's IP address. The server listens on all interfaces, unless
            this is a loopback address.
        folder: The pool's local folder. By default, that of the commands `invite`, `join` and `run`.
        min_nodes: A main node with the server's own invite waits while its job has fewer nodes.

    Raises:
        ConfigurationError: If `nats-server` cannot be installed, the pool already has a running server, or the
            address or the folder cannot be used.
        RunError: If `nats-server` fails to start.
    """
    server = JobServer(folder, min_nodes)
    server.start(address)
    return server


class _ServerProcess(BaseModel):
    """Tells other commands about the running server. The start time distinguishes it from a later process."""

    pid: int
    start_time: float
    listen_address: str
    is_background: bool


class JobServer:
    """The server of a pool, and its invites. `serve` creates and starts one; see there for the arguments.

    Attributes:
        invite_path: The file with this machine's invite.
        log_path: The output of `nats-server` since its last start.
    """

    def __init__(self, folder: str | os.PathLike[str] | None = None, min_nodes: int = 1) -> None:
        require_posix("the server of a pool")
        if folder is not None and "://" in os.fspath(folder):
            raise ConfigurationError("the server needs a local folder, but {!r} is a URL", os.fspath(folder))
        self._folder = (pool_folder() if folder is None else Path(folder).expanduser().absolute()) / "server"
        self._credentials_path = self._folder / "credentials.json"
        self._process_path = self._folder / "process.json"
        self._min_nodes = min_nodes
        self._cleanup = ExitStack()
        self.invite_path = self._folder.parent / "invite"
        self.log_path = self._folder / "server.log"

    # --- invites ------------------------------------------------------------------------------------------------------

    @property
    def invite(self) -> Invite:
        """This machine's own invite, which may start jobs."""
        return Invite.load(self.invite_path)

    def serves(self, invite: Invite) -> bool:
        """Return whether `invite` belongs to the pool in this folder."""
        return self._credentials_path.exists() and self._load().fingerprint == invite.fingerprint

    def machine_invite(self) -> Invite | None:
        """Return the invite with which this machine reaches its pool, be it this one or another, if it has any."""
        if not self.invite_path.exists():
            return None
        invite = self.invite
        if not self.serves(invite):
            return invite
        # From behind NAT, a machine may be unable to reach its own public address.
        host = _listening_interface(self._load().host).replace(_ALL_INTERFACES, _LOOPBACK)
        return replace(invite, address=f"{host}:{split_address(invite.address)[1]}")

    def offline_invite(self) -> Invite:
        """Return an invite with which a main node trains alone, for when the server cannot start."""
        return Invite(f"{_LOOPBACK}:1", "-" * 24, OWNER, "-")

    def invited_names(self) -> list[str]:
        """Return the names of the machines that have an invite."""
        return [name for name in self._load().users if name != OWNER]

    def add_invite(self, name: str, *, can_launch: bool = False) -> Invite:
        """Return the invite of the machine `name`, which a running server accepts at once.

        A name keeps its secret, and its right to launch, until it is revoked.
        """
        check_user_name(name)
        if name in (OWNER, self.invite.machine_name):
            raise ConfigurationError("{!r} stands for this machine, which needs no invite; give another name", name)
        with self._edit() as credentials:
            user = credentials.users.setdefault(name, PoolUser())
            user.can_launch = user.can_launch or can_launch
            self._reload(credentials)
        return _invite_of(credentials, name)

    def revoke(self, name: str) -> None:
        """Make an invite invalid, and close its connections. All others stay open."""
        names = self.invited_names() if self._credentials_path.exists() else []
        if not names:
            raise ConfigurationError("this machine has invited nobody; revoke {!r} where it was invited", name)
        if name not in names:
            raise UnknownNameError("invite", name, names)
        with self._edit() as credentials:
            del credentials.users[name]
            self._reload(credentials)

    # --- the process --------------------------------------------------------------------------------------------------

    def start(self, address: str | None = None) -> None:
        """Start the server as a child of this process, also after `stop`, and return once it accepts connections."""
        with self._edit(address) as credentials, ExitStack() as cleanup:
            if self.is_running:
                raise ConfigurationError(
                    "the pool's server is already running, as process {}\n  `geartrain serve --stop` stops it", self.pid
                )
            self._child = self._spawn(credentials, _listening_interface(credentials.host), is_background=False)
            cleanup.callback(_terminate, self._child)
            cleanup.enter_context(run_when_orphaned(f"kill -KILL {self._child.pid}"))
            self._cleanup = cleanup.pop_all()
        atexit.register(self.stop)

    def start_in_background(self, address: str | None = None, *, is_public: bool) -> bool:
        """Make sure that the server runs, and outlives this process. Return whether this call has started it.

        Args:
            is_public: Whether other machines must reach it even if none has an invite yet.
        """
        with self._edit(address) as credentials:
            is_needed_outside = is_public or len(credentials.users) > 1
            interface = _listening_interface(credentials.host) if is_needed_outside else _LOOPBACK
            running = self._running()
            if running is not None:
                if running.listen_address in (f"{host}:{credentials.port}" for host in (interface, _ALL_INTERFACES)):
                    self._write_own_invite(credentials)
                    return False
                if not running.is_background:
                    raise ConfigurationError(
                        "`geartrain serve` is listening on {}; restart it with the new address", running.listen_address
                    )
                self.stop_any()
            child = self._spawn(credentials, interface, is_background=True)
            child.returncode = 0  # or Python would warn that nobody waits for it
        return True

    @property
    def is_running(self) -> bool:
        """Whether the pool's `nats-server` is alive, whichever process has started it."""
        return self._running() is not None

    @property
    def pid(self) -> int:
        """The process ID of `nats-server` at its last start."""
        return _ServerProcess.model_validate_json(self._process_path.read_bytes()).pid

    def wait(self) -> None:
        """Block until the server of `start` ends. Raises `RunError` unless `geartrain serve --stop` has ended it."""
        code = self._child.wait()
        self.stop()
        if self._process_path.exists():
            raise self._failure(f"was killed by signal {-code}" if code < 0 else f"exited with code {code}")

    def stop(self) -> None:
        """Stop the server of `start`. A main node trains alone until it returns."""
        self._cleanup.close()
        atexit.unregister(self.stop)

    def stop_any(self) -> bool:
        """Stop the pool's server, whichever process has started it. Return whether it was running."""
        running = self._running()
        if running is None:
            return False
        self._process_path.unlink(missing_ok=True)
        deadline = time.monotonic() + _STOP_SECONDS
        with suppress(ProcessLookupError):
            os.kill(running.pid, signal.SIGTERM)
            while _is_alive(running):
                if time.monotonic() > deadline:
                    os.kill(running.pid, signal.SIGKILL)
                time.sleep(0.02)
        return True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def _running(self) -> _ServerProcess | None:
        try:
            process = _ServerProcess.model_validate_json(self._process_path.read_bytes())
        except (OSError, ValidationError):
            return None
        return process if _is_alive(process) else None

    def _spawn(self, credentials: Credentials, interface: str, *, is_background: bool) -> subprocess.Popen[bytes]:
        credentials.port = _available_port(interface, credentials.port)
        listen_address = f"{interface}:{credentials.port}"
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
            cleanup.callback(_terminate, child)
            self._wait_for_log(b"Server is ready", 0, lambda: child.poll() is None, "failed to start")
            process = _ServerProcess(
                pid=child.pid,
                start_time=_start_time(child.pid),
                listen_address=listen_address,
                is_background=is_background,
            )
            write_private_file(self._process_path, process.model_dump_json())
            self._write_own_invite(credentials)  # last, so that a script can wait for this file
            cleanup.pop_all()
        return child

    def _reload(self, credentials: Credentials) -> None:
        """Make a running server use the new users."""
        self._save(credentials)
        running = self._running()
        if running is not None:
            self._write_config(credentials, running.listen_address)
            offset = self.log_path.stat().st_size
            os.kill(running.pid, signal.SIGHUP)
            self._wait_for_log(b"Reloaded server configuration", offset, lambda: self.is_running, "failed to reload")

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

    # --- the folder ---------------------------------------------------------------------------------------------------

    @contextmanager
    def _edit(self, address: str | None = None) -> Iterator[Credentials]:
        """Lock the folder and yield the credentials, which are created at first. Save them unless the block raises."""
        host, port = (None, 0) if address is None else _parse_address(address)
        if not self._credentials_path.exists() and self.invite_path.exists():
            raise ConfigurationError(
                "this machine has joined a pool whose server is elsewhere\n"
                "  run the command there, or delete {} to leave that pool",
                self.invite_path,
            )
        with wrap_write_errors(self._folder):
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with FileLock(self._folder / "lock"):
            credentials = self._load() if self._credentials_path.exists() else create_credentials()
            credentials.host = host or credentials.host
            credentials.port = port or credentials.port
            if credentials.port == 0 and not (address or "").endswith(":0"):
                with suppress(OSError):
                    credentials.port = _bind(_ALL_INTERFACES, DEFAULT_PORT)
            yield credentials
            self._save(credentials)

    def _load(self) -> Credentials:
        with suppress(ValidationError):  # it quotes its input, so it must not be chained
            return Credentials.model_validate_json(self._credentials_path.read_bytes())
        raise ConfigurationError(
            "{} is damaged\n  restore it, or delete {} and invite all machines again",
            self._credentials_path,
            self._folder.parent,
        )

    def _save(self, credentials: Credentials) -> None:
        write_private_file(self._credentials_path, credentials.model_dump_json())

    def _write_own_invite(self, credentials: Credentials) -> None:
        self._save(credentials)
        replace(_invite_of(credentials, OWNER), min_nodes=self._min_nodes).write(self.invite_path)

    def _write_config(self, credentials: Credentials, listen_address: str) -> None:
        users = []
        for name, user in credentials.users.items():
            permissions = {"publish": _allowed_subjects(name, user), "subscribe": [subject(">")]}
            users.append({"user": name, "password": user.token, "permissions": permissions})
        config = _CONFIG.format(listen=listen_address, users=json.dumps(users, indent=2))
        write_private_file(self._folder / "server.conf", config)
        write_private_file(self._folder / "server.pem", credentials.certificate + credentials.private_key)


def _allowed_subjects(name: str, user: PoolUser) -> list[str]:
    """Return where a user may publish; see `subject`. Nobody can speak in the name of another."""
    if user.can_launch:
        return [subject(name, ">")]
    return [subject(name, kind, ">") for kind in ("node", "chunks", "request")] + [subject(name, "machine", name)]


def _invite_of(credentials: Credentials, name: str) -> Invite:
    user = credentials.users[name]
    address = f"{credentials.host or _own_ip_address()}:{credentials.port}"
    return Invite(address, credentials.fingerprint, name, user.token, can_launch=user.can_launch)


def _parse_address(address: str) -> tuple[str, int]:
    """Return the host and the port, or 0 if there is none."""
    has_port = ":" in address.rpartition("]")[2]
    host, port = split_address(address if has_port else f"{address}:0")
    if host in (_ALL_INTERFACES, "[::]") or host.startswith(INVITE_PREFIX):
        raise ConfigurationError(
            "other machines cannot connect to {}\n  set {} to the name or IP address at which they reach this one",
            host,
            Option("address"),
        )
    return host, port


def _own_ip_address() -> str:
    """Return the address from which this machine reaches the internet, or else any other than loopback."""
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect(("192.0.2.1", 9))  # this only looks up the route, and sends nothing
        return str(probe.getsockname()[0])
    for addresses in psutil.net_if_addrs().values():
        for address in addresses:
            if address.family == socket.AF_INET and not ipaddress.ip_address(address.address).is_loopback:
                return str(address.address)
    return _LOOPBACK


def _listening_interface(host: str | None) -> str:
    """Return the address on which to listen. One machine may come through a VPN, and another through a router."""
    if host == "localhost":
        return _LOOPBACK
    with suppress(ValueError):
        if host is not None and ipaddress.ip_address(host.strip("[]")).is_loopback:
            return host
    return _ALL_INTERFACES


def _available_port(interface: str, port: int) -> int:
    """Return `port`, or a free one if it is 0. Raises `ConfigurationError` if the server could not listen on it."""
    try:
        return _bind(interface, port)
    except OSError as error:
        advice = "stop the program that uses it, or give" if error.errno == errno.EADDRINUSE else "give"
        raise ConfigurationError(
            "cannot listen on port {}: {}\n  {} another port above 1023 in {}",
            port,
            error.strerror,
            advice,
            Option("address"),
        ) from None


def _bind(interface: str, port: int) -> int:
    family = socket.AF_INET6 if interface.startswith("[") else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((interface.strip("[]"), port))
        return int(probe.getsockname()[1])


def _start_time(pid: int) -> float:
    """Return the seconds from the machine's boot to the start of a process, which setting the clock does not change."""
    return float(psutil.Process(pid).create_time() - psutil.boot_time())


def _is_alive(process: _ServerProcess) -> bool:
    try:
        is_same = abs(_start_time(process.pid) - process.start_time) < 2
        found = psutil.Process(process.pid)
        return is_same and found.name() == "nats-server" and found.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


@contextmanager
def run_when_orphaned(shell_command: str) -> Iterator[None]:
    """Run a command if this process dies inside the block, even of SIGKILL."""
    # `read` returns when the system closes our end of the pipe. Unlike PR_SET_PDEATHSIG, that works on macOS.
    with subprocess.Popen(
        ["/bin/sh", "-c", f"read line; {shell_command}"],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as watchdog:
        try:
            yield
        finally:
            watchdog.kill()


def _terminate(process: subprocess.Popen[bytes]) -> None:
    try:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_STOP_SECONDS)
    finally:
        process.kill()
        process.wait()
