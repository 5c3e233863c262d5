"""Lets each process started by a launcher such as torchrun spawn ranks at the request of the job's first process."""

from __future__ import annotations

import json
import logging
import math
import multiprocessing
import os
import pickle
import re
import shutil
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

from geartrain.common.errors import RunError
from geartrain.engines.launch.authentication import SignedConnection
from geartrain.engines.launch.child_processes import KILL_GRACE_SECONDS, ChildProcess, is_stopped, stop_processes
from geartrain.engines.launch.cleanup import new_run_folder
from geartrain.engines.launch.local_launcher import start_fork_server
from geartrain.engines.launch.multinode.keepalive import Keepalive, silence_limit
from geartrain.engines.launch.multinode.messages import (
    ClockReply,
    ClockRequest,
    CommandFinished,
    CommandResult,
    Enrollment,
    Hello,
    MoveToStoreRequest,
    RankExited,
    RankOutput,
    RankUpdate,
    SignalRankRequest,
    StartRankRequest,
)
from geartrain.engines.launch.preemption import announce_preemption
from geartrain.engines.launch.rank_process import NOT_STARTED, RankJob, create_steps_file, read_current_steps
from geartrain.engines.launch.store_failover import NEW_STORE_FILE
from geartrain.engines.launch.supervisor import run_rank_with_env
from geartrain.engines.launch.watchdog.heartbeat import HEARTBEAT_INTERVAL, Heartbeat, read_heartbeats

logger = logging.getLogger(__name__)

_OUTPUT_READ_BYTES = 1 << 16  # bytes that are read from a rank's output at a time; chosen
_STORE_ERROR_LINE = re.compile(rb".*\[c10d\] |Exception raised from |frame #|<omitting python frames>|$")
_UNFORWARDED_FILE_NAMES = ("steps", "output")
_UNFORWARDED_FILE_SUFFIXES = (".beat", ".part")


class RankSpawner:
    """A launcher-started process that starts and signals ranks at the request of the job's first process.

    Args:
        machine: Name of this host.
        environ: Environment for the ranks.
        signing_key: See `RankJob`.
        idle_timeout: Replaces the timeout of a run while no rank runs here.
        on_enrollment: Called when the run turns out to be elastic.
    """

    def __init__(
        self,
        machine: str,
        environ: Mapping[str, str],
        signing_key: bytes,
        idle_timeout: float,
        on_enrollment: Callable[[], None],
    ) -> None:
        self._signing_key = signing_key
        self._idle_timeout = idle_timeout
        self._is_handling_request = False
        self._connection: SignedConnection | None = None
        self._machine = machine
        self._environ = environ
        self._on_enrollment = on_enrollment
        self._elastic_silence_limit: float | None = None
        self._send_lock = threading.Lock()
        self._ranks: dict[str, _SpawnedRank] = {}
        self._idle_processes: list[_RankHostProcess] = []

    def serve(self, connection: SignedConnection, hello: Hello | None = None) -> CommandResult | None:
        """Start and signal ranks on request until the job's first process finishes its command. Return the result.

        Returns None if the connection breaks. The ranks keep running until `close`, so that another leader can adopt
        them.

        Args:
            hello: Sent first, with the running ranks, to a leader that does not know this process yet.
        """
        with self._send_lock, suppress(OSError):
            self._connection = connection
            if hello is not None:
                steps = {key: rank.step for key, rank in self._ranks.items() if rank.is_running}
                connection.send(replace(hello, step_by_process=steps))
        keepalive = Keepalive(self.send_message, self._silence_limit, lambda seconds: connection.shut_down())
        try:
            while True:
                request = connection.recv()
                if isinstance(request, CommandFinished):
                    result: CommandResult = pickle.loads(request.result)
                    return result
                self._is_handling_request = True
                try:
                    self._handle_request(request)
                except OSError as error:
                    logger.error("%s cannot start a rank: %s", self._machine, error)
                    return CommandResult(error=RunError(f"{self._machine} has left the launch"))
                keepalive.note_message()
                self._is_handling_request = False
        except OSError:
            return None
        finally:
            keepalive.close()
            connection.shut_down()
            connection.close()

    def close(self) -> None:
        """Kill all ranks."""
        for rank in self._ranks.values():
            rank.kill()
        stop_processes([idle.process for idle in self._idle_processes], grace=0)

    def _silence_limit(self) -> float:
        if self._is_handling_request:  # nothing is received while the fork server imports PyTorch
            return math.inf
        if self._elastic_silence_limit is not None:
            return self._elastic_silence_limit
        for rank in list(self._ranks.values()):
            if rank.is_running:
                return silence_limit(rank.job.timeout)
        return silence_limit(self._idle_timeout)

    def request_save(self, signum: int) -> bool:
        """Ask the workers to save and exit because of a signal. Return False if no rank that would do so runs here."""
        ranks = [rank for rank in list(self._ranks.values()) if rank.job.preemptible and rank.is_running]
        for rank in ranks:
            announce_preemption(rank.folder, signum)
        return bool(ranks)

    def _handle_request(self, request: Any) -> None:
        match request:
            case ClockRequest():
                self.send_message(ClockReply(time.monotonic()))
            case Enrollment():
                self._elastic_silence_limit = request.silence_limit
                self._on_enrollment()
            case StartRankRequest():
                job = replace(request.job, environ=self._environ, signing_key=self._signing_key)
                self._ranks = {key: rank for key, rank in self._ranks.items() if not rank.has_reported_exit}
                host = self._take_idle_process() or _RankHostProcess(self, request.output_prefix)
                try:
                    self._ranks[request.process] = _SpawnedRank(self, host, replace(request, job=job), self._machine)
                except OSError:
                    self.keep_idle_process(host)  # for `close`: Python would wait for it at exit
                    raise
            case SignalRankRequest() if request.process in self._ranks:
                self._ranks[request.process].send_signal(request.signum)
            case MoveToStoreRequest() if request.process in self._ranks:
                self._ranks[request.process].move_to_store(request.address, request.port)

    def keep_idle_process(self, host: _RankHostProcess) -> None:
        """Have `host` run a rank of the next generation."""
        self._idle_processes.append(host)
        self._idle_processes.sort(key=lambda idle: idle.local_rank)  # so that each stays on its GPU

    def _take_idle_process(self) -> _RankHostProcess | None:
        while self._idle_processes:
            host = self._idle_processes.pop(0)
            if host.process.wait(0) is None:
                return host
        return None

    def send_message(self, message: Any) -> None:
        """Send `message` to the job's first process. This is thread-safe."""
        with self._send_lock, suppress(OSError):  # `serve` detects a dead coordinator.
            if self._connection is not None:
                self._connection.send(message)


class _RankHostProcess:
    """A process that runs a rank, with threads that forward its output to the job's first process.

    In an elastic run, it stays for a rank of the next generation.
    """

    def __init__(self, slot: RankSpawner, output_prefix: str) -> None:
        self._slot = slot
        self.local_rank = 0
        self.expects_store_errors = False  # PyTorch prints a C++ stack trace for each connection to a lost store
        self._jobs, child_end = multiprocessing.Pipe()
        pipes = [multiprocessing.Pipe(duplex=False) for _ in range(2)]
        start_fork_server()
        self.process = ChildProcess("forkserver", _run_ranks, child_end, *(write for _, write in pipes))
        self._output_threads = []
        for stream, (read, _) in enumerate(pipes, start=1):
            thread = threading.Thread(
                target=self._forward_output, args=(read, stream, output_prefix.encode()), daemon=True
            )
            thread.start()
            self._output_threads.append(thread)

    def start_rank(self, job: RankJob, rank_env: Mapping[str, str]) -> None:
        self.expects_store_errors = False
        self.local_rank = int(rank_env["LOCAL_RANK"])
        with suppress(OSError):  # `wait` reports that it has died
            self._jobs.send((job, dict(rank_env)))

    def wait(self, timeout: float) -> int | None:
        """Return the rank's exit code, or None if it still runs after `timeout` seconds. The process may stay."""
        if self._jobs in wait([self._jobs, self.process.sentinel], timeout):
            with suppress(EOFError, OSError):
                self._jobs.recv()
                return 0
        status = self.process.wait(timeout if self._jobs.poll() else 0)
        if status is not None:
            for thread in self._output_threads:
                thread.join(HEARTBEAT_INTERVAL)  # a process in a session of its own may hold them open
        return status

    def _forward_output(self, read: Connection, stream: int, prefix: bytes) -> None:
        """Forward output in complete lines, so that ranks do not interleave."""
        rest = b""
        while data := os.read(read.fileno(), _OUTPUT_READ_BYTES):
            *lines, rest = (rest + data).split(b"\n")
            if self.expects_store_errors and stream == 2:
                lines = [line for line in lines if not _STORE_ERROR_LINE.match(line)]
            if lines:
                self._slot.send_message(RankOutput(stream, b"".join(prefix + line + b"\n" for line in lines)))
        if rest:
            ending = b"\n" if prefix else b""
            self._slot.send_message(RankOutput(stream, prefix + rest + ending))


class _SpawnedRank:
    """A running rank, with a thread that forwards its local run folder to the job's first process."""

    def __init__(self, slot: RankSpawner, host: _RankHostProcess, request: StartRankRequest, machine: str) -> None:
        self._slot = slot
        self._host = host
        self._machine = machine
        self._process_id = request.process
        self._rank = request.rank
        self.job = request.job
        self.is_running = True
        self._start_time = time.monotonic()
        self.has_reported_exit = False
        self.folder = new_run_folder()
        self._file_versions: dict[str, tuple[int, int]] = {}
        self._size = len(request.job.roles)
        create_steps_file(self.folder, self._size)
        for name, content in request.data_files.items():
            Path(self.folder, name).write_bytes(content)
        self._monitor_thread = threading.Thread(target=self._monitor, args=(request.rank_env,), daemon=True)
        self._monitor_thread.start()

    @property
    def step(self) -> int:
        """The rank's current step; see `read_current_steps`."""
        with suppress(OSError):
            return read_current_steps(self.folder)[self._rank]
        return NOT_STARTED  # it has just ended

    def send_signal(self, signum: int) -> None:
        if self.is_running:
            self._host.process.send_signal(signum)

    def move_to_store(self, address: str, port: int) -> None:
        self._host.expects_store_errors = True
        draft = Path(self.folder, f"{NEW_STORE_FILE}.part")
        with suppress(OSError):  # it has just ended
            draft.write_text(json.dumps([address, port]))
            draft.rename(Path(self.folder, NEW_STORE_FILE))

    def kill(self) -> None:
        """Kill the process and its children, and remove its folder."""
        stop_processes([self._host.process], grace=0)
        self._monitor_thread.join(KILL_GRACE_SECONDS)
        shutil.rmtree(self.folder, ignore_errors=True)

    def _monitor(self, rank_env: Mapping[str, str]) -> None:
        self._host.start_rank(replace(self.job, folder=self.folder), rank_env)
        while (status := self._host.wait(HEARTBEAT_INTERVAL)) is None:
            self._send_rank_status()
        self.is_running = False
        self._send_rank_status()
        shutil.rmtree(self.folder, ignore_errors=True)
        if self._host.process.wait(0) is None:
            self._slot.keep_idle_process(self._host)
        self._slot.send_message(RankExited(self._process_id, status))
        self.has_reported_exit = True

    def _send_rank_status(self) -> None:
        """Send the rank's step, heartbeat and changed files to the job's first process."""
        files = {}
        for path in Path(self.folder).iterdir():
            is_partial = path.name.startswith(".")
            if is_partial or path.name in _UNFORWARDED_FILE_NAMES or path.suffix in _UNFORWARDED_FILE_SUFFIXES:
                continue
            stat = path.stat()
            if self._file_versions.get(path.name) != (stat.st_mtime_ns, stat.st_size):
                self._file_versions[path.name] = stat.st_mtime_ns, stat.st_size
                files[path.name] = path.read_bytes()
        beat = read_heartbeats(self.folder, self._size)[self._rank]
        if beat is None and is_stopped(self._host.process.pid):
            # The watchdog would wait for its first heartbeat forever.
            beat = Heartbeat(pid=self._host.process.pid, state="running", timestamp=self._start_time)
        if beat is not None:
            beat = replace(beat, machine=self._machine, stopped=is_stopped(beat.pid))
        self._slot.send_message(RankUpdate(self._process_id, read_current_steps(self.folder)[self._rank], beat, files))


def _run_ranks(jobs: Connection, output: Connection, errors: Connection) -> None:
    """Redirect stdout and stderr to the pipes, and run ranks until one ends the process. Runs in the child process."""
    for stream, connection in enumerate((output, errors), start=1):
        os.dup2(connection.fileno(), stream)
        connection.close()
    while run_rank_with_env(*jobs.recv()):
        jobs.send("idle")
