"""Carries the events of a training from a worker process to callbacks in the calling process, and their answers back.

The two talk through a Unix socket in a private folder. Unlike a port, it also reaches into the network namespaces of
an emulated cluster. Worker 0 always runs on the machine of the calling process, unless `auto` leaves out the
first process of a launch. The events then go through the launcher's store.
"""

from __future__ import annotations

import logging
import socket
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from multiprocessing.connection import Client, Connection, Pipe, wait
from pathlib import Path
from typing import Any

from geartrain.runtime.launch.messages import decode_message, encode_message
from geartrain.trainer.callbacks import Action, Callback, CallbackList, SavedCheckpoint, StepMetrics

logger = logging.getLogger(__name__)

_MAX_FOLDER_LENGTH = 64  # the whole address may have 103 bytes on macOS
_POLL_SECONDS = 0.005
_CLOSE_SECONDS = 10.0


class _Relay(Callback):
    """Stands in for a callback on a worker. It waits for the calling process only where it needs an answer."""

    def __init__(self, *, steers: bool, counts_steps: bool) -> None:
        self.steers = steers
        self._counts_steps = counts_steps
        self._lock = threading.Lock()

    def _send(self, event: str, *args: Any, waits: bool = False) -> Any:
        raise NotImplementedError

    def on_start(self, step: int) -> None:
        self._send("on_start", step)

    def on_step(self, step: int) -> None:
        if self._counts_steps:  # a message in every step is noticeable if steps take a few milliseconds
            self._send("on_step", step)

    def on_log(self, metrics: StepMetrics) -> Action | None:
        action: Action | None = self._send("on_log", metrics, waits=self.steers)
        return action

    def on_standby(self, metrics: StepMetrics) -> None:
        self._send("on_standby", metrics)

    def on_checkpoint(self, checkpoint: SavedCheckpoint) -> None:
        # The callback may want to copy the checkpoint before a later one replaces it.
        self._send("on_checkpoint", checkpoint, waits=self.steers)

    def on_end(self, step: int, evaluation: Mapping[str, float] | None) -> None:
        self._send("on_end", step, evaluation)

    def state_dict(self) -> dict[str, Any]:
        return self._send("state_dict", waits=True) or {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._send("load_state_dict", state)


class RelayedCallback(_Relay):
    """Sends the events through a Unix socket.

    Args:
        local: The callback itself, which a worker in the calling process calls directly. Pickling leaves it out.
    """

    def __init__(self, address: str, *, steers: bool, counts_steps: bool, local: Callback | None = None) -> None:
        super().__init__(steers=steers, counts_steps=counts_steps)
        self._local = local
        self._address = address
        self._connection: Connection | None = None
        self._is_unreachable = False

    def __getstate__(self) -> dict[str, Any]:
        return {"address": self._address, "steers": self.steers, "counts_steps": self._counts_steps}

    def __setstate__(self, state: dict[str, Any]) -> None:
        RelayedCallback.__init__(self, **state)

    def _send(self, event: str, *args: Any, waits: bool = False) -> Any:
        with self._lock:
            if self._local is not None:
                return getattr(self._local, event)(*args)
            if self._is_unreachable:
                return None
            try:
                if self._connection is None:
                    self._connection = Client(self._address, family="AF_UNIX")
                self._connection.send((event, args, waits))
                return self._connection.recv() if waits else None
            except (OSError, EOFError):
                self._is_unreachable = True
                logger.warning("no worker is left on the first machine; training continues without callbacks")
                return None


@contextmanager
def relay_callback(callback: CallbackList) -> Iterator[RelayedCallback]:
    """Yield a picklable stand-in for `callback`, whose events a thread of this process passes on during the block.

    `callback` must not raise.
    """
    parent = tempfile.gettempdir()
    if len(parent.encode()) > _MAX_FOLDER_LENGTH:
        parent = "/tmp"
    stop_reader, stop_writer = Pipe(duplex=False)
    with (
        tempfile.TemporaryDirectory(prefix="geartrain-", dir=parent) as folder,
        socket.socket(socket.AF_UNIX) as server,
        stop_reader,
        stop_writer,
    ):
        address = str(Path(folder, "events"))
        server.bind(address)
        server.listen()
        thread = threading.Thread(target=_serve, args=(callback, server, stop_reader), name="callbacks", daemon=True)
        thread.start()
        try:
            counts_steps = any(type(item).on_step is not Callback.on_step for item in callback.callbacks)
            yield RelayedCallback(address, steers=callback.steers, counts_steps=counts_steps, local=callback)
        finally:
            stop_writer.send(None)
            thread.join()


def _serve(callback: Callback, server: socket.socket, stop: Connection) -> None:
    """Pass on events until `stop` is readable and none is left. Each worker that sends events connects once."""
    connections: list[Connection] = []
    while True:
        ready = wait([*connections, server, stop])
        # The oldest connection comes first, to keep the events in order.
        connection = next((connection for connection in connections if connection in ready), None)
        if connection is not None:
            try:
                event, args, waits = connection.recv()
                answer = getattr(callback, event)(*args)
                if waits:
                    connection.send(answer)
            except (OSError, EOFError):
                connections.remove(connection)
                connection.close()
        elif server in ready:
            connections.append(Connection(server.accept()[0].detach()))
        else:
            break
    for connection in connections:
        connection.close()


class StoreRelay(_Relay):
    """Sends the events to `serve_from_store` in another process of the launch. `store` is a connection of its own."""

    def __init__(self, store: Any, *, steers: bool) -> None:
        super().__init__(steers=steers, counts_steps=True)
        self._store = store
        self._num_events = 0

    def _send(self, event: str, *args: Any, waits: bool = False) -> Any:
        waits = waits or event == "on_end"  # so that no event is left when the run ends
        with self._lock:
            self._store.set(f"event-{self._num_events}", encode_message([event, args, waits]))
            self._num_events += 1
            if not waits:
                return None
            self._store.wait(["answer"], timedelta(days=365))
            answer, error = decode_message(self._store.get("answer"))
            self._store.delete_key("answer")
        if error is not None:
            raise TypeError(error)
        return Action(answer) if event == "on_log" else answer


@contextmanager
def serve_from_store(callback: CallbackList, store: Any) -> Iterator[CallbackList]:
    """Pass the events of a `StoreRelay` to `callback` during the block, which gets it back. It must not raise."""
    has_ended = threading.Event()

    def serve() -> None:
        index = 0
        with suppress(RuntimeError):  # without its store, the launch fails anyway
            while True:
                key = f"event-{index}"
                if store.check([key]):
                    _answer_event(callback, store, key)
                    index += 1
                elif has_ended.wait(_POLL_SECONDS):
                    return

    thread = threading.Thread(target=serve, name="callbacks", daemon=True)
    thread.start()
    try:
        yield callback
    finally:
        has_ended.set()
        thread.join(_CLOSE_SECONDS)


def _answer_event(callback: CallbackList, store: Any, key: str) -> None:
    event, args, waits = decode_message(store.get(key))
    store.delete_key(key)
    if event.startswith("_") or event not in vars(_Relay):  # the name comes from the network
        return
    answer = getattr(callback, event)(*args)
    if not waits:
        return
    if isinstance(answer, Action):
        answer = answer.value
    try:
        store.set("answer", encode_message([answer, None]))
    except TypeError as error:
        store.set("answer", encode_message([None, str(error)]))
