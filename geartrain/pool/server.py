"""The server of a pool as the commands see it: its folder, its invites, and when it runs. It needs no PyTorch."""

from __future__ import annotations

import atexit
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Self

from filelock import FileLock

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.os_features import require_posix
from geartrain.common.output_files import wrap_write_errors
from geartrain.common.user_folders import state_folder
from geartrain.network.interfaces import LOOPBACK
from geartrain.network.invite import OWNER, Invite, check_user_name, split_address
from geartrain.pool.addresses import (
    ALL_INTERFACES,
    available_port,
    default_port,
    hosts_for_invite,
    listening_interface,
    parse_address,
)
from geartrain.pool.orphans import run_when_orphaned
from geartrain.pool.server_process import ServerProcess, terminate
from geartrain.pool.users import Credentials, PoolUser, create_credentials, load_credentials, save_credentials

POOL_VARIABLE = "GEARTRAIN_POOL"
"""The environment variable with the folder in which this machine keeps everything about its pool."""


def pool_folder() -> Path:
    """Return the folder with this machine's invite, the files of its jobs, and its server if it has one."""
    if os.environ.get(POOL_VARIABLE):
        return Path(os.environ[POOL_VARIABLE]).expanduser().absolute()
    return state_folder() / "pool"


def serve(address: str | None = None, folder: str | os.PathLike[str] | None = None, *, min_nodes: int = 1) -> JobServer:
    """Start the server of a pool, and create the pool if it is new.

    The server runs until it is stopped, its `with` block ends, or this process ends. It keeps nothing of a job, and
    all invites remain valid when it starts again.

    Args:
        address: `HOST` or `HOST:PORT` at which other machines reach this one. Port 0 picks a free port. By default, the
            last one that was given. Invites also carry this machine's IP addresses and name, and the server listens
            on all interfaces, unless this is a loopback address.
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
        self._process = ServerProcess(self._folder)
        self._min_nodes = min_nodes
        self._cleanup = ExitStack()
        self.invite_path = self._folder.parent / "invite"
        self.log_path = self._process.log_path

    # --- invites ------------------------------------------------------------------------------------------------------

    @property
    def invite(self) -> Invite:
        """This machine's own invite, which may start jobs."""
        return Invite.load(self.invite_path)

    def serves(self, invite: Invite) -> bool:
        """Return whether `invite` belongs to the pool in this folder."""
        return (
            self._credentials_path.exists()
            and load_credentials(self._credentials_path).fingerprint == invite.fingerprint
        )

    def machine_invite(self) -> Invite | None:
        """Return the invite with which this machine reaches its pool, be it this one or another, if it has any."""
        if not self.invite_path.exists():
            return None
        invite = self.invite
        if not self.serves(invite):
            return invite
        # From behind NAT, a machine may be unable to reach its own public address.
        host = listening_interface(load_credentials(self._credentials_path).host).replace(ALL_INTERFACES, LOOPBACK)
        return replace(invite, address=f"{host}:{split_address(invite.address)[1]}", other_hosts=())

    @staticmethod
    def offline_invite() -> Invite:
        """Return an invite with which a main node trains alone, for when it cannot use the pool."""
        return Invite(f"{LOOPBACK}:1", "-" * 24, OWNER, "-")

    def current_host(self) -> str:
        """Return the first address of a new invite. That in this machine's own dates from the server's start."""
        return hosts_for_invite(load_credentials(self._credentials_path).host)[0]

    def invited_names(self) -> list[str]:
        """Return the names of the machines that have an invite."""
        return [name for name in load_credentials(self._credentials_path).users if name != OWNER]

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
        return credentials.invite_of(name)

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
            self._child = self._spawn(credentials, listening_interface(credentials.host), is_background=False)
            cleanup.callback(terminate, self._child)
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
            interface = listening_interface(credentials.host) if is_needed_outside else LOOPBACK
            running = self._process.running()
            if running is not None:
                if running.listen_address in (f"{host}:{credentials.port}" for host in (interface, ALL_INTERFACES)):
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
        return self._process.running() is not None

    @property
    def pid(self) -> int:
        """The process ID of `nats-server` at its last start."""
        return self._process.last_started().pid

    def wait(self) -> None:
        """Block until the server of `start` ends. Raises `RunError` unless `geartrain serve --stop` has ended it."""
        code = self._child.wait()
        self.stop()
        self._process.check_exit(code)

    def stop(self) -> None:
        """Stop the server of `start`. A main node trains alone until it returns."""
        self._cleanup.close()
        atexit.unregister(self.stop)

    def stop_any(self) -> bool:
        """Stop the pool's server, whichever process has started it. Return whether it was running."""
        return self._process.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def _spawn(self, credentials: Credentials, interface: str, *, is_background: bool) -> subprocess.Popen[bytes]:
        credentials.port = available_port(interface, credentials.port)
        with self._process.start(credentials, f"{interface}:{credentials.port}", is_background=is_background) as child:
            self._write_own_invite(credentials)  # last, so that a script can wait for this file
        return child

    def _reload(self, credentials: Credentials) -> None:
        save_credentials(credentials, self._credentials_path)
        self._process.reload(credentials)

    # --- the folder ---------------------------------------------------------------------------------------------------

    @contextmanager
    def _edit(self, address: str | None = None) -> Iterator[Credentials]:
        """Lock the folder and yield the credentials, which are created at first. Save them unless the block raises."""
        host, port = (None, 0) if address is None else parse_address(address)
        if not self._credentials_path.exists() and self.invite_path.exists():
            raise ConfigurationError(
                "this machine has joined a pool whose server is elsewhere\n"
                "  run the command there, or delete {} to leave that pool",
                self.invite_path,
            )
        with wrap_write_errors(self._folder):
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with FileLock(self._folder / "lock"):
            credentials = (
                load_credentials(self._credentials_path) if self._credentials_path.exists() else create_credentials()
            )
            credentials.host = host or credentials.host
            credentials.port = port or credentials.port
            if credentials.port == 0 and not (address or "").endswith(":0"):
                credentials.port = default_port()
            yield credentials
            save_credentials(credentials, self._credentials_path)

    def _write_own_invite(self, credentials: Credentials) -> None:
        save_credentials(credentials, self._credentials_path)
        replace(credentials.invite_of(OWNER), min_nodes=self._min_nodes).write(self.invite_path)
