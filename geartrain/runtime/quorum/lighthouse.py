"""A host's connection to torchft's lighthouse, which knows from heartbeats who is alive."""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import timedelta
from importlib import import_module
from typing import Any
from urllib.parse import urlsplit

from pydantic import TypeAdapter, ValidationError

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.runtime.launch.child_processes import temporary_environ
from geartrain.runtime.launch.node_discovery import source_address_for
from geartrain.runtime.quorum.meeting import Request

logger = logging.getLogger(__name__)

DEFAULT_PORT = 29510
"""That of the command `torchft_lighthouse`."""

LOST_SECONDS = 30.0
"""A lighthouse that does not answer for this long is lost. Chosen: it can be restarted in that time."""

_HEARTBEAT_SECONDS = 0.5
_HEARTBEAT_TIMEOUT = 5.0
_NO_TIMEOUT = timedelta(days=30)
_REQUEST = TypeAdapter(Request)


def parse_address(text: object) -> tuple[str, int]:
    """Return the host and the port in "HOST", "HOST:PORT" or "http://HOST:PORT". Raises `ConfigurationError`."""
    if isinstance(text, str):
        with suppress(ValueError):
            parts = urlsplit(text if "://" in text else f"http://{text}")
            if parts.scheme == "http" and parts.hostname and parts.path in ("", "/"):
                return parts.hostname, parts.port or DEFAULT_PORT
    raise ConfigurationError("{}: give HOST:PORT, such as 10.0.0.1:{}", Option("lighthouse", text), DEFAULT_PORT)


def import_torchft() -> Any:
    """Return the module `torchft.coordination`. Raises `ConfigurationError` if it cannot be imported."""
    try:
        with temporary_environ({"RUST_LOG": os.environ.get("RUST_LOG", "warn")}):  # or it logs each connection
            return import_module("torchft.coordination")
    except ImportError as error:
        raise ConfigurationError(
            "{} needs torchft: {}\n  pip install 'geartrain[quorum]'", Option("lighthouse"), error
        ) from error


@contextmanager
def loopback_lighthouse(min_hosts: int) -> Iterator[str]:
    """Run a lighthouse that only this machine can reach, and yield its address."""
    patience_ms = _NO_TIMEOUT // timedelta(milliseconds=1)
    server = import_torchft().LighthouseServer("127.0.0.1:0", min_hosts, join_timeout_ms=patience_ms)
    try:
        yield f"127.0.0.1:{urlsplit(server.address()).port}"
    finally:
        server.shutdown()


def find_own_address(lighthouse: str) -> str:
    """Wait until the lighthouse accepts connections, and return this machine's address on the way to it.

    Raises:
        ConfigurationError: If it does not within `LOST_SECONDS`.
    """
    host, port = parse_address(lighthouse)
    deadline = time.monotonic() + LOST_SECONDS
    has_warned = False
    while True:
        try:
            with socket.create_connection((host, port), _HEARTBEAT_TIMEOUT) as connection:
                return source_address_for(host, port) or str(connection.getsockname()[0])
        except OSError as error:
            if time.monotonic() > deadline:
                raise ConfigurationError(
                    f"no lighthouse answers at {host}:{port}: {error}\n"
                    "  start one there with torchft_lighthouse, and check that no firewall blocks its port"
                ) from error
            if not has_warned:
                logger.warning("Waiting up to %d s for a lighthouse at %s:%d", LOST_SECONDS, host, port)
                has_warned = True
        time.sleep(_HEARTBEAT_SECONDS)


class Lighthouse:
    """Sends a host's heartbeats until it is closed, and its requests for a quorum.

    Args:
        host_id: See `Request.host`.
        is_healthy: Called before each heartbeat. A host that hangs must fall silent, or the others would wait for it.

    Attributes:
        is_lost: Whether the lighthouse has not answered for `LOST_SECONDS`.
    """

    def __init__(self, address: str, host_id: str, is_healthy: Callable[[], bool]) -> None:
        host, port = parse_address(address)
        if ":" in host:
            host = f"[{host}]"
        try:
            self._client = import_torchft().LighthouseClient(f"http://{host}:{port}", timedelta(seconds=LOST_SECONDS))
        except RuntimeError as error:
            raise ConfigurationError(f"no lighthouse answers at {address}: {error}") from error
        self.is_lost = False
        self._host_id = host_id
        self._is_healthy = is_healthy
        self._is_paused = False
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._send_heartbeats, name="heartbeats", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the heartbeats."""
        self._closed.set()
        self._thread.join(2 * _HEARTBEAT_TIMEOUT)  # a thread that wakes in native code would abort an exiting process

    def pause(self) -> None:
        """Send no heartbeats until the next request, so that the lighthouse does not make others wait for it."""
        self._is_paused = True

    def ask(self, request: Request) -> Future[list[Request]]:
        """Ask for a quorum, and return the requests of the hosts in it. The list is empty if the call has failed."""
        self._is_paused = False
        future = Future[list[Request]]()
        # A thread, because the call cannot be interrupted.
        threading.Thread(target=lambda: future.set_result(self._call(request)), name="quorum", daemon=True).start()
        return future

    def _call(self, request: Request) -> list[Request]:
        try:
            quorum = self._client.quorum(
                self._host_id,
                _NO_TIMEOUT,
                address=request.workers[0].endpoint.address,  # these three are for the lighthouse's status page
                step=request.step,
                world_size=len(request.workers),
                data=asdict(request),
            )
        except Exception as error:  # the heartbeats decide whether it is lost
            logger.debug("The lighthouse has given no quorum: %s", error)
            time.sleep(_HEARTBEAT_SECONDS)
            return []
        requests = []
        for participant in quorum.participants:
            with suppress(ValidationError):  # another program is using this lighthouse
                requests.append(_REQUEST.validate_python(participant.data))
        return requests

    def _send_heartbeats(self) -> None:
        silence = 0.0
        while not self._closed.is_set():
            begin = time.monotonic()
            try:
                if self._is_healthy() and not self._is_paused:
                    self._client.heartbeat(self._host_id, timedelta(seconds=_HEARTBEAT_TIMEOUT))
                    silence = 0.0
            except (RuntimeError, TimeoutError):
                # It is not the lighthouse's fault if this host was frozen meanwhile.
                silence += min(time.monotonic() - begin, _HEARTBEAT_TIMEOUT) + _HEARTBEAT_SECONDS
            self.is_lost = silence >= LOST_SECONDS
            self._closed.wait(_HEARTBEAT_SECONDS)
