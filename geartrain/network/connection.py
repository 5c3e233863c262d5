"""TLS connections to the server that replace themselves when they break, and the threads that run them."""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import ssl
import threading
import time
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, TypeVar

import nats.errors
from nats.aio.client import Client
from nats.aio.msg import Msg

from geartrain.common.errors import ConfigurationError
from geartrain.network.discovery import ServerFinder
from geartrain.network.invite import INVITE_HINT, SERVER_NAME, Invite, certificate_fingerprint

logger = logging.getLogger(__name__)

NETWORK_ERRORS = (nats.errors.Error, OSError)

_CHECK_SECONDS = 0.5
_RETRY_SECONDS = 0.5
_HEAD_START_SECONDS = 0.25  # of each address over the next one
_PINGS_PER_PATIENCE = 6
_BREAK_SECONDS = 2.5
_MAX_PENDING_BYTES = 2**25
_MAX_PENDING_MESSAGES = 2**15
_STOP_SECONDS = 5.0

T = TypeVar("T")

# A short limit for the first packets keeps TCP's exponential backoff from delaying a reconnect after an outage.
_CONNECT_SECONDS = 5

# The way in which nats-py starts TLS makes asyncio log this harmless warning whenever a server closes a connection.
logging.getLogger("asyncio").addFilter(lambda record: "returning true from eof_received()" not in str(record.msg))


class InviteRejectedError(ConfigurationError):
    """Raised when a server refuses an invite's credentials, or lacks the certificate that the invite pins."""


class InviteRevokedError(InviteRejectedError):
    """Raised when the right server refuses an invite's credentials, so that trying again cannot help."""


def subject(user: str, *tokens: object) -> str:
    """Return a subject on which `user` publishes. Receivers subscribe with the user "*".

    NATS does not tell a receiver who has published a message, but it can limit the subjects of each user. A user that
    may not publish on `geartrain.USER.main.>` cannot speak as a main node.

        geartrain.USER.main.ADDRESS             the heartbeats of a main node
        geartrain.USER.node.ADDRESS             those of another node
        geartrain.USER.main.RECEIVER.LANE       the frames that a main node sends
        geartrain.USER.chunks.RECEIVER.LANE     those of another node
        geartrain.USER.KIND.RECEIVER.greeting   keeps a direct link; KIND is main or chunks, as for frames
        geartrain.USER.node.ADDRESS.route       how any worker's tensors travel, for `geartrain status`
        geartrain.USER.machine.NAME             the heartbeats of `geartrain join`
        geartrain.USER.job                      the job that a launcher offers to those machines
        geartrain.USER.request.LAUNCHER         a machine's request for a part of a file
        geartrain.USER.file.RECEIVER            the launcher's answer
        geartrain.USER.log.NAME                 a launcher's request for a machine's output; see `log_subject`
        geartrain.USER.history                  a launcher's report of a job that has ended
        geartrain.owner.pool                    what the server's machine remembers of machines and jobs

    The subjects of heartbeats and jobs never change, or different releases could not tell each other their versions.
    """
    return ".".join(["geartrain", user, *map(str, tokens)])


def log_subject(user: str, request_id: str) -> str:
    """Return the subject on which `user` sends its output. Unlike those of `subject`, only launchers can read it."""
    return f"geartrain-logs.{user}.{request_id}"


class ServerConnection(Client):
    """A NATS connection that can be closed while the network is down."""

    @property
    def own_host(self) -> str:
        """The IP address of this end of an open connection."""
        transport: Any = self._transport
        return str(transport._bare_io_writer.get_extra_info("sockname")[0])

    async def abort(self) -> None:
        """Close at once and discard unsent data. `close` would wait for the server to read it."""
        transport: Any = self._transport
        if transport:
            with suppress(OSError):  # closing is not enough if a forked data loader has inherited the socket
                transport._bare_io_writer.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
            transport._bare_io_writer.transport.abort()
        self._transport = None
        await self.close()


async def connect(invite: Invite, *, name: str, echo: bool = True) -> ServerConnection:
    """Connect to the invite's server, at the first address that works. The connection does not reconnect by itself.

    The password is sent only after the pinned certificate has been checked, so a wrong address does no harm.

    Args:
        name: Identifies the connection in the server's log.
        echo: Whether its subscriptions also receive its own messages.

    Raises:
        InviteRejectedError: If the server has other credentials or another certificate.
        ConnectionError: If it cannot be reached.
    """
    finder = _shared_finder(invite)
    attempts: dict[str, asyncio.Task[ServerConnection]] = {}
    try:
        while True:
            was_searching = finder.is_searching  # read first, or its answer could arrive unnoticed
            address = next((address for address in finder.candidates() if address not in attempts), None)
            if address is None:
                finder.search()
            else:
                attempts[address] = asyncio.create_task(_connect_to(address, invite, name, echo))
            pending = [attempt for attempt in attempts.values() if not attempt.done()]
            if pending:
                await asyncio.wait(pending, timeout=_HEAD_START_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            elif finder.last_working is None and (was_searching or finder.is_searching):
                await asyncio.sleep(_HEAD_START_SECONDS)  # a first failure may end the caller, so it must be certain
            else:
                raise _failure_of_all(invite, attempts)
            for address, attempt in attempts.items():
                if attempt.done() and (attempt.exception() is None or type(attempt.exception()) is InviteRevokedError):
                    finder.last_working = address
                    return attempts.pop(address).result()
    finally:
        await _abandon(list(attempts.values()))


_shared_finder = lru_cache(maxsize=16)(ServerFinder)


def _failure_of_all(invite: Invite, attempts: Mapping[str, asyncio.Task[ServerConnection]]) -> BaseException:
    """Return the error of the invite's first address. At the others, a stranger's server is no surprise."""
    error = attempts[invite.address].exception()
    assert error is not None, "the caller would have returned the connection"
    others = [address for address in attempts if address != invite.address]
    if others and isinstance(error, ConnectionError):
        return ConnectionError(f"{error} (also tried {', '.join(others)})")
    return error


async def _abandon(attempts: list[asyncio.Task[ServerConnection]]) -> None:
    while pending := [attempt for attempt in attempts if attempt.cancel()]:  # nats-py swallows some cancellations
        await asyncio.wait(pending, timeout=_CHECK_SECONDS)
    for attempt in attempts:
        if not attempt.cancelled() and attempt.exception() is None:
            await attempt.result().abort()


async def _connect_to(address: str, invite: Invite, name: str, echo: bool) -> ServerConnection:
    connection = ServerConnection()
    connecting = True

    async def on_error(error: Exception) -> None:
        if connecting:
            raise error  # nats-py would retry, and then report only that no server is available

    try:
        await connection.connect(
            f"tls://{address}",
            name=name,
            tls=_pinning_context(invite.fingerprint),
            tls_hostname=SERVER_NAME,
            user=invite.user,
            password=invite.token,
            no_echo=not echo,
            allow_reconnect=False,
            connect_timeout=_CONNECT_SECONDS,
            pending_size=0,  # publishing never waits; callers bound the bytes in flight
            error_cb=on_error,
        )
        if not connection.is_connected:
            raise ConnectionError("it closed the connection")
        connecting = False
    except (ssl.SSLCertVerificationError, nats.errors.SecureConnWantedError) as error:
        raise InviteRejectedError(
            f"the server at {address} is not the one that the invite pins\n{INVITE_HINT}"
        ) from error
    except (OSError, ValueError, nats.errors.Error) as error:
        if "authorization violation" in str(error).lower():
            raise InviteRevokedError(
                f"the server at {address} refused the invite of {invite.user}; it may have been revoked\n"
                f"  get a new one with `geartrain invite {invite.user}` on the server's machine"
            ) from None
        raise ConnectionError(f"cannot reach the server at {address}: {str(error) or 'no answer'}") from error
    finally:
        if connecting:
            connecting = False
            await connection.abort()
    return connection


def _pinning_context(fingerprint: str) -> ssl.SSLContext:
    """Return a context whose handshake fails, before anything is sent, unless the server has this certificate."""

    class PinnedConnection(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            if certificate_fingerprint(self.getpeercert(binary_form=True) or b"") != fingerprint:
                raise ssl.SSLCertVerificationError("the certificate has another fingerprint")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # no authority is trusted. The server still proves that it has the key.
    context.sslobject_class = PinnedConnection
    return context


class EventLoopThread:
    """An asyncio event loop on a daemon thread.

    Attributes:
        failure: The first exception of a task that was started with `spawn`. It means a bug.
    """

    def __init__(self, name: str) -> None:
        self.failure: BaseException | None = None
        self._loop = asyncio.new_event_loop()
        self._tasks: list[Future[None]] = []
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Run `coroutine`. Its future is cancelled if the thread has stopped."""
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        except RuntimeError:
            coroutine.close()
            future = Future[T]()
            future.cancel()
            return future

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run `coroutine` until the thread stops."""
        self._tasks.append(self.submit(coroutine))
        self._tasks[-1].add_done_callback(self._note_failure)

    def call(self, function: Callable[[], object]) -> None:
        """Call `function` on the thread, unless that has stopped."""
        if threading.current_thread() is self._thread:
            function()
        else:
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(function)

    def stop(self) -> None:
        """Cancel all tasks, and wait for the thread to end."""
        self.call(self._loop.stop)
        self._thread.join(_STOP_SECONDS)

    def _note_failure(self, future: Future[None]) -> None:
        if not future.cancelled() and self.failure is None:
            self.failure = future.exception()

    def _run(self) -> None:
        self._loop.run_forever()
        while tasks := asyncio.all_tasks(self._loop):  # nats-py swallows some cancellations
            for task in tasks:
                task.cancel()
            self._loop.run_until_complete(asyncio.wait(tasks, timeout=_CHECK_SECONDS))
        self._loop.close()


class PersistentConnection:
    """A connection with its subscriptions. `run` opens a new one whenever it closes or falls silent.

    After sleep or an address change, a TCP connection is dead but reports no error. nats-py's own reconnect would wait
    for that connection to close, and would send outdated messages afterwards.

    Args:
        subscriptions: The function that handles the messages of each subject.
        patience: The seconds of silence after which the connection counts as dead.
        on_change: Called after each connect and disconnect.

    Attributes:
        current: The open connection, if there is one.
        error: Why there is none.
        rejection: Set if the server has refused the invite, or has never had the right certificate.
    """

    def __init__(
        self,
        invite: Invite,
        name: str,
        subscriptions: Mapping[str, Callable[[Msg], None]],
        patience: float,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self.current: ServerConnection | None = None
        self.error: str | None = f"no answer yet from the server at {invite.address}"
        self.rejection: InviteRejectedError | None = None
        self._invite = invite
        self._name = name
        self._subscriptions = subscriptions
        self._patience = patience
        self._on_change = on_change
        self._has_connected = False
        self._silence_limit = self._patience
        self._first_pong = -math.inf
        self._last_pong = -math.inf

    async def run(self) -> None:
        """Stay connected until this task is cancelled."""
        while True:
            try:
                await self._use(await connect(self._invite, name=self._name, echo=False))
            except InviteRejectedError as error:
                self.error = str(error)
                # Another certificate may later be that of the login page of a Wi-Fi network.
                if not self._has_connected or isinstance(error, InviteRevokedError):
                    self.rejection = error
                    self._on_change()
                await asyncio.sleep(_RETRY_SECONDS)
            except NETWORK_ERRORS as error:
                self.error = str(error)
                await asyncio.sleep(_RETRY_SECONDS)
            logger.debug("Reconnecting %s: %s", self._name, self.error)

    def suspect(self, patience: float) -> None:
        """Lower the patience until the connection shows that it is alive. Any thread may call this."""
        self._silence_limit = patience

    def unbroken_seconds(self) -> float:
        """Return for how long the server has answered every ping promptly. Any thread may call this."""
        last_pong = self._last_pong
        if self.current is None or time.monotonic() - last_pong > _BREAK_SECONDS:
            return 0.0
        return max(0.0, last_pong - self._first_pong)

    async def publish(self, name: str, payload: bytes) -> None:
        """Send a message on the subject `name` without waiting. It is dropped if it cannot be queued."""
        if self.current is not None and self.current.pending_data_size < _MAX_PENDING_BYTES:
            with suppress(*NETWORK_ERRORS):
                await self.current.publish(name, payload)

    async def flush(self) -> None:
        """Wait until the server has what was published, or the connection has failed."""
        await asyncio.sleep(0.01)  # nats-py writes a ping at once, ahead of the messages that it has just queued
        if self.current is not None:
            with suppress(*NETWORK_ERRORS):
                await self.current.flush()

    async def _use(self, connection: ServerConnection) -> None:
        self._has_connected = True
        self.rejection = None
        self._silence_limit = self._patience
        self._last_pong = -math.inf
        pings = None
        try:
            for name, handler in self._subscriptions.items():
                await connection.subscribe(
                    name,
                    cb=partial(_deliver, handler),
                    pending_msgs_limit=_MAX_PENDING_MESSAGES,
                    pending_bytes_limit=_MAX_PENDING_BYTES,
                )
            pings = asyncio.create_task(self._ping(connection))
            self.current = connection
            self.error = None
            self._on_change()
            await self._wait_until_broken(connection)
        finally:
            self.current = None
            self.error = f"lost the connection to the server at {self._invite.address}"
            if pings is not None:
                pings.cancel()
            self._on_change()
            await connection.abort()

    async def _wait_until_broken(self, connection: ServerConnection) -> None:
        silence = 0.0
        while connection.is_connected and silence < self._silence_limit:
            before = (self._last_pong, connection.stats["in_msgs"])
            await asyncio.sleep(_CHECK_SECONDS)
            if before == (self._last_pong, connection.stats["in_msgs"]):
                silence += _CHECK_SECONDS  # not the elapsed time, since this process may have been frozen
            else:
                silence = 0.0
                self._silence_limit = self._patience

    async def _ping(self, connection: ServerConnection) -> None:
        while connection.is_connected:
            with suppress(*NETWORK_ERRORS):
                await connection.flush()
                now = time.monotonic()
                if now - self._last_pong > _BREAK_SECONDS:
                    self._first_pong = now
                self._last_pong = now
            await asyncio.sleep(self._patience / _PINGS_PER_PATIENCE)


async def _deliver(handler: Callable[[Msg], None], message: Msg) -> None:
    try:
        handler(message)
    except Exception:  # nats-py would hide it
        logger.exception("Could not process a message on %s", message.subject)
