"""The processes that a launcher such as torchrun has started, and how they stay in step between runs.

Every process runs the same command. They meet at exchanges through the launcher's store, where each one brings a value
or an error. An error is then raised in all of them, so that none waits for a process that has given up.
"""

from __future__ import annotations

import logging
import os
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

from geartrain.common import errors
from geartrain.common.errors import ConfigurationError, GeartrainError, RankFailed, RunError
from geartrain.common.options import Option
from geartrain.common.torch_compat.process_group_registry import temporary_process_groups
from geartrain.runtime.launch.launcher_env import detect_launcher
from geartrain.runtime.launch.links import RunLinks
from geartrain.runtime.launch.loopback import LOOPBACK_ENV
from geartrain.runtime.launch.messages import decode_message, encode_message
from geartrain.runtime.launch.node_discovery import LaunchTopology, configure_network_interfaces, rendezvous_processes
from geartrain.runtime.launch.rank_process import INSIDE_RANK_ENV_VAR
from geartrain.runtime.launch.watchdog.deadline import POLL_SECONDS, parse_timeout
from geartrain.runtime.launch.watchdog.liveness import LivenessMonitor

logger = logging.getLogger(__name__)

T = TypeVar("T")

_CHUNK_BYTES = 4 * 2**20  # PyTorch's store drops a client that sends more than 8 MiB at once
_FOREVER = timedelta(days=365)
_ERROR_SECONDS = 10.0  # A process that has failed waits this long for the others, which may be in a collective; chosen.


@dataclass(frozen=True)
class _Failure:
    """The error of one process, as the others receive it."""

    rank: int
    class_name: str
    message: str
    step: int | None = None

    @classmethod
    def of(cls, error: Exception, rank: int) -> _Failure:
        if not isinstance(error, GeartrainError):
            return cls(rank, "RankFailed", f"rank {rank} failed:\n{''.join(traceback.format_exception(error))}")
        message = str(error)
        if rank != 0 and getattr(error, "rank", None) is None:
            message = f"on rank {rank}: {message}"
        return cls(rank, type(error).__name__, message, getattr(error, "step", None))

    def to_error(self) -> GeartrainError:
        kind = vars(errors).get(self.class_name)
        if isinstance(kind, type) and issubclass(kind, RunError):
            return kind(self.message, rank=self.rank, step=self.step)
        return ConfigurationError(self.message)


class LaunchedJob:
    """This process's place among those of a launcher. All of them must call the same methods in the same order.

    Without arguments, it stands for a process that no launcher has started, whose exchanges do nothing.

    Attributes:
        store: The launcher's store, under a prefix that no earlier call or restart has used.
        timeout: Seconds to wait for the other processes at an exchange.
        is_broken: Whether the processes are out of step, so that this one can only exit.
        liveness: Watches the heartbeats of the other processes, if there are any.
        open_links: On a pool, returns the links of a run, given its name and its processes.
        locate: Turns a path that another process has sent into one of this process; see `share_folder`.
    """

    def __init__(self, topology: LaunchTopology | None = None, store: Any = None, timeout: float | None = None) -> None:
        self.topology = topology
        self.rank = topology.env.rank if topology else 0
        self.size = topology.env.size if topology else 1
        self.num_machines = topology.num_machines if topology else 1
        self.store = store
        self.timeout = timeout
        self.is_broken = False
        self.liveness: LivenessMonitor | None = None
        self.open_links: Callable[[str, Sequence[int]], RunLinks] | None = None
        self.locate: Callable[[Path], Path] = lambda path: path
        self._last_transfer = 0.0
        self._num_exchanges = 0
        self._awaited_rank = 0
        self._shared_error: BaseException | None = None

    @property
    def is_launched(self) -> bool:
        """Whether a launcher has started this process, which then is one rank of each run."""
        return self.topology is not None

    @property
    def is_on_pool(self) -> bool:
        """Whether the launcher is a pool, whose machines have neither a common network nor a common disk."""
        return self.open_links is not None

    def check_size(self, num_workers: int, num_services: int) -> None:
        """Raise `ConfigurationError` unless the launcher has started a process for each rank of a run."""
        needed = num_workers + num_services
        if self.topology is None or needed <= self.size:
            return
        servers = f" and {num_services} server(s)" if num_services else ""
        raise ConfigurationError(
            "{} worker(s){} need {} processes, but {} started {}\n  start {}, or give fewer {}",
            num_workers,
            servers,
            needed,
            self.topology.env.launcher,
            self.size,
            needed,
            Option("workers"),
        )

    def find_silence(self) -> RankFailed | None:
        """Return the error that ends the job if a process's heartbeat is missing. Any thread may call this."""
        if self.liveness is None or self.liveness.error is None:
            return None
        self.is_broken = True
        return self.liveness.error

    def on_rank_zero(self, function: Callable[[], T]) -> T:
        """Call `function` in the first process, and return its result in all. See `encode_message` for the types."""
        value = function() if self.rank == 0 else None
        received: T = self._exchange(value, None, self.timeout)[0]
        return received

    def gather(self, value: T) -> list[T]:
        """Return the value of each process in the first one, and an empty list in the others."""
        values = self._exchange(None if self.rank == 0 else value, None, self.timeout)
        return [value, *values[1:]] if self.rank == 0 else []

    def all_gather(self, value: T) -> list[T]:
        """Return the value of each process in all of them."""
        values = self.gather(value)
        return self.on_rank_zero(lambda: values)

    def send(self, name: str, data: bytes) -> None:
        """Pass `data` to the one process that calls `receive`, and wait until it has. Use each `name` once.

        Both must be in the same `together` block.
        """
        self._call_store(lambda: self._write(name, data), None)
        self._wait_for_peer(f"{name}/received")
        self._call_store(lambda: self._delete(name), None)

    def receive(self, name: str) -> bytes:
        """Return what another process passes to `send`."""
        self._wait_for_peer(name)
        data = self._call_store(lambda: self._read_bytes(name), None)
        self._call_store(lambda: self.store.set(self._key(f"{name}/received"), ""), None)
        return data

    def _wait_for_peer(self, name: str) -> None:
        """Wait for a key. This has no deadline, since a peer that fails exits, and its heartbeat stops."""
        self._call_store(lambda: self.store.wait([self._key(name)], _FOREVER), None)

    def new_prefix(self) -> str:
        """Wait for all processes, and return a prefix for `store` that none has used."""
        self._exchange(None, None, self.timeout)
        return f"run-{self._num_exchanges}"

    @contextmanager
    def together(self, *, has_deadline: bool = True) -> Iterator[None]:
        """Leave the block only when all processes do. If it raises in one of them, it raises in all.

        Code that catches an error and continues needs this block inside its `try`.
        """
        try:
            yield
        except Exception as error:
            if not self.is_broken and not self._is_shared(error) and self.size > 1:
                with suppress(GeartrainError):  # this process knows its own error best
                    self._exchange(None, _Failure.of(error, self.rank), _ERROR_SECONDS)
                self._shared_error = error
            raise
        except BaseException:  # Ctrl-C and exits wait for nobody
            self.is_broken = self.size > 1
            raise
        if not self.is_broken:
            self._exchange(None, None, self.timeout if has_deadline else None)

    def _is_shared(self, error: BaseException | None) -> bool:
        while error is not None and error is not self._shared_error:
            error = error.__context__
        return error is not None

    def _exchange(self, value: Any, failure: _Failure | None, timeout: float | None) -> list[Any]:
        """Return all values in the first process, and its value in the others. Raises the first failure, if any."""
        if self.size == 1:
            return [value]
        if self.is_broken:
            raise RankFailed(
                "cannot communicate, because another process of this job has already failed", rank=self.rank
            )
        data = encode_message(failure or value)
        self._num_exchanges += 1
        self.is_broken = True  # unless the exchange completes
        try:
            if self.rank == 0:
                values = self._call_store(lambda: self._collect_and_answer(failure or value, data), timeout)
            else:
                values = self._call_store(lambda: self._send_and_wait(data), timeout)
        except TimeoutError:
            raise RankFailed(
                "rank {} has waited {:g} s for rank {}, whose output may say why\n  if it is only slow, raise {}",
                self.rank,
                timeout,
                self._awaited_rank,
                Option("timeout"),
            ) from None
        except RuntimeError as error:
            if silence := self.find_silence():
                raise silence from None
            raise RankFailed(f"rank {self.rank} has lost the connection to rank 0, whose output may say why") from error
        self.is_broken = False
        for received in values:
            if isinstance(received, _Failure):
                self._shared_error = received.to_error()
                raise self._shared_error
        return values

    def _call_store(self, function: Callable[[], T], timeout: float | None) -> T:
        """Call `function` in a thread, because a call to a frozen store ignores both its timeout and Ctrl-C."""
        future = Future[T]()

        def call() -> None:
            try:
                future.set_result(function())
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=call, name="exchange", daemon=True).start()
        self._last_transfer = time.monotonic()
        while not wait([future], POLL_SECONDS).done:
            if silence := self.find_silence():
                raise silence
            if timeout is not None and time.monotonic() - self._last_transfer > timeout:
                raise TimeoutError
        return future.result()

    def _collect_and_answer(self, value: Any, data: bytes) -> list[Any]:
        values = [value]
        for rank in range(1, self.size):
            self._awaited_rank = rank
            values.append(self._read(f"from-{rank}"))
            self._delete(f"from-{rank}")
        failures = [received for received in values if isinstance(received, _Failure)]
        self._write("answer", encode_message(failures[0]) if failures else data)
        # This process may host the store, so it must not exit before all have read the answer.
        for rank in range(1, self.size):
            self._awaited_rank = rank
            self.store.wait([self._key(f"read-by-{rank}")], _FOREVER)
            self.store.delete_key(self._key(f"read-by-{rank}"))
        self._delete("answer")
        return values

    def _send_and_wait(self, data: bytes) -> list[Any]:
        self._write(f"from-{self.rank}", data)
        answer = self._read("answer")
        self.store.set(self._key(f"read-by-{self.rank}"), "")
        return [answer]

    def _key(self, name: str) -> str:
        return f"exchange-{self._num_exchanges}/{name}"

    def _write(self, name: str, data: bytes) -> None:
        for start in range(0, len(data), _CHUNK_BYTES):
            self.store.set(self._key(f"{name}/{start}"), data[start : start + _CHUNK_BYTES])
            self._last_transfer = time.monotonic()
        self.store.set(self._key(name), str(len(data)))

    def _chunk_keys(self, name: str) -> list[str]:
        size = int(self.store.get(self._key(name)))
        return [self._key(f"{name}/{start}") for start in range(0, size, _CHUNK_BYTES)]

    def _read(self, name: str) -> Any:
        self.store.wait([self._key(name)], _FOREVER)
        return decode_message(self._read_bytes(name), self.locate)

    def _read_bytes(self, name: str) -> bytes:
        chunks = []
        for key in self._chunk_keys(name):
            chunks.append(self.store.get(key))
            self._last_transfer = time.monotonic()
        return b"".join(chunks)

    def _delete(self, name: str) -> None:
        for key in (*self._chunk_keys(name), self._key(name)):
            self.store.delete_key(key)


@contextmanager
def _connect_to_launcher(timeout: float) -> Iterator[LaunchedJob]:
    env = None if INSIDE_RANK_ENV_VAR in os.environ else detect_launcher()
    if env is None or not env.starts_ranks:
        yield LaunchedJob()
        return
    store, topology = rendezvous_processes(env)
    configure_network_interfaces(topology)
    if topology.num_machines == 1:
        os.environ.update(LOOPBACK_ENV)
    if env.rank == 0:
        logger.info("%s", topology)
    launch = LaunchedJob(topology, store, timeout)
    # The script's default group is hidden. A loss that uses it would hang where only the first process tries it out.
    with temporary_process_groups(), ExitStack() as stack:
        if env.size > 1:
            launch.liveness = LivenessMonitor(store, env, topology.machine_by_rank)
            stack.callback(launch.liveness.close)
        yield launch


@dataclass
class _LaunchState:
    connect: Callable[[float], AbstractContextManager[LaunchedJob]] = _connect_to_launcher
    launch: LaunchedJob | None = None


_state = _LaunchState()


def replace_launcher(connect: Callable[[float], AbstractContextManager[LaunchedJob]]) -> None:
    """Make `join_launch` use `connect(timeout)` instead of the launcher's environment variables."""
    _state.connect = connect


def current_launch(engine: str = "real") -> LaunchedJob:
    """Return the launch of the enclosing `join_launch`. Only runs on the real engine use a launcher's processes."""
    if engine != "real" or _state.launch is None:
        return LaunchedJob()
    return _state.launch


@contextmanager
def join_launch(timeout: str | None = None, engine: str = "real") -> Iterator[LaunchedJob]:
    """Meet the other processes of the launcher, if there is one, and run the block `together` with them.

    Raises:
        ConfigurationError: If a process does not arrive.
    """
    with ExitStack() as stack:
        launch = current_launch(engine)
        if engine == "real" and not launch.is_launched:
            launch = stack.enter_context(_state.connect(parse_timeout(timeout)))
            if launch.is_launched:
                _state.launch = launch
                stack.callback(_leave_launch)
        with launch.together():
            yield launch


def _leave_launch() -> None:
    _state.launch = None
