"""Lifecycle of a rank's process: startup, signal handling and its exit report file.

    returned    the program came to its end; its result and log are in the file
    raised      it raised, in any thread; error, traceback and log are in the file
    stopped     a signal ended it; the log so far is in the file
    (no file)   killed, or ended by the system

Signals reach a thread of their own: Python runs a handler only in the main thread, which may be blocked in C++ forever.
"""

from __future__ import annotations

import logging
import mmap
import multiprocessing
import os
import pickle
import signal
import struct
import sys
import threading
import time
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NoReturn, Protocol

import cloudpickle
import torch

from geartrain.common.errors import GeartrainError, RunError, safe_str
from geartrain.common.lazy_pickle import use_lazy_pickle_folder
from geartrain.common.logs import inherit_verbose_logging
from geartrain.core.trace.rank_log import RankLog
from geartrain.runtime.launch.linux_syscalls import retain_freed_heap_memory
from geartrain.runtime.launch.module_settings import ModuleSettings, SettingsImporter
from geartrain.runtime.launch.preemption import announce_preemption
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.launch.signals import save_signals
from geartrain.runtime.launch.torch_settings import TorchSettings
from geartrain.runtime.launch.watchdog.heartbeat import HeartbeatWriter

logger = logging.getLogger(__name__)

BEFORE_FIRST_STEP = -1  # In the steps file: the rank is running but has not begun a step.
NOT_STARTED = -2  # In the steps file: the rank's process has not started.
_STEP_NUMBER_STRUCT = struct.Struct("q")
_PEER_LOST_GRACE_SECONDS = 1.0  # A rank waits this long after losing a peer, so that the peer's exit is seen first.
INSIDE_RANK_ENV_VAR = "GEARTRAIN_RANK"  # Set in ranks and their children, which must ignore an enclosing launch.
_real_exit = os._exit
EARLY_EXIT_CODE = 70  # Replaces exit code 0 if the program has not finished; chosen.
UNWRITABLE_FOLDER_EXIT_CODE = 74  # EX_IOERR of sysexits.h

# What torchrun's launcher tells each rank; all else in the environment is the parent's.
_LAUNCHER_ENV_VARS = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
_LAUNCHER_ENV_PREFIXES = ("GROUP_", "ROLE_", "TORCHELASTIC_", "TORCH_NCCL_")


@dataclass(frozen=True)
class RankFailure:
    """A rank's exception, serialized for the parent process.

    Attributes:
        exception_type, message, traceback: type, text and traceback of the error.
        pickled_error: the error itself, pickled, if geartrain raised it on purpose and it can be pickled.
        timestamp: Time on the parent's monotonic clock.
        task_name: Background task that raised, or "" for the main thread.
        peer_lost: Whether it came from communication, making another rank the likelier cause.
    """

    exception_type: str
    message: str
    traceback: str
    pickled_error: bytes | None
    timestamp: float
    task_name: str
    peer_lost: bool

    @classmethod
    def from_exception(cls, error: BaseException, task_name: str = "", peer_lost: bool = False) -> RankFailure:
        """Describe an exception that was raised just now."""
        trace = "".join(traceback.format_exception(error))
        pickled = _try_pickle_error(error)
        return cls(type(error).__name__, safe_str(error), trace, pickled, time.monotonic(), task_name, peer_lost)


@dataclass(frozen=True)
class ExitReport:
    """The report that a rank writes on exit: its log, and its result, failure or signal."""

    status: Literal["returned", "raised", "stopped"]
    log: RankLog
    result: Any = None
    failure: RankFailure | None = None
    signal: int = 0


class LaunchProgram(Protocol):
    """A picklable callable that each rank's process runs."""

    def run(self, rank: RankProcess) -> Any: ...


@dataclass(frozen=True)
class RankJob:
    """The data that the parent passes to each rank's process.

    Attributes:
        folder: Run folder, where ranks write their reports.
        roles: role of each rank.
        time_origin: the moment from which seconds count, on the monotonic clock of the rank's machine.
        environ: The parent's environment. The fork server may have started with a different one.
        program: A pickled `LaunchProgram`.
        num_threads: Number of threads that each rank computes on.
        settings: The parent's PyTorch settings, if the ranks adopt them.
        module_settings: The values in the parent's own modules.
        preemptible: Whether SIGTERM, SIGUSR1 and Ctrl-C make the workers save a checkpoint before they exit.
    """

    folder: str
    roles: tuple[str, ...]
    time_origin: float
    environ: Mapping[str, str] = field(repr=False)
    program: bytes = field(repr=False)
    num_threads: int = 1
    settings: TorchSettings | None = None
    module_settings: ModuleSettings = field(default_factory=dict, repr=False)
    preemptible: bool = False

    @property
    def stop_signal(self) -> signal.Signals:
        """The signal with which we end a rank at once. A rank cannot tell our SIGTERM from a scheduler's."""
        return signal.SIGUSR2 if self.preemptible else signal.SIGTERM

    def request_save(self, signum: int) -> bool:
        """Ask the workers to save and exit because of a signal. Return False if they have nothing to save."""
        if signum == signal.SIGINT and max(read_current_steps(self.folder)) < 0:  # no rank has begun a step
            return False
        announce_preemption(self.folder, signum)
        return True


def run_rank(job: RankJob) -> None:
    """Entry point of a rank's process."""
    multiprocessing.set_start_method(None, force=True)  # Data loaders must not inherit "forkserver".
    launcher_env = {name: value for name, value in os.environ.items() if _is_launcher_var(name)}
    os.environ.clear()
    os.environ.update({**job.environ, **launcher_env, INSIDE_RANK_ENV_VAR: "1"})
    inherit_verbose_logging()
    os.environ.setdefault("OMP_NUM_THREADS", str(job.num_threads))  # for the programs that a rank starts
    torch.set_num_threads(job.num_threads)
    retain_freed_heap_memory()
    for stream in (sys.stdout, sys.stderr):
        # With PYTHONUNBUFFERED, `print` would write its newline separately, and the lines of ranks would mix.
        stream.reconfigure(line_buffering=True, write_through=False)  # type: ignore[union-attr]
    rank = RankProcess(job, int(os.environ["RANK"]))
    try:
        importer = SettingsImporter(job.module_settings, job.environ, warns=rank.rank == 0)
        sys.meta_path.insert(0, importer)
        with importer.importing(), use_lazy_pickle_folder(job.folder):
            program: LaunchProgram = pickle.loads(job.program)
        if job.settings is not None:  # only now, since unpickling runs the top level of the task's module again
            job.settings.apply()
        result = program.run(rank)
        rank.report_result(result)
        rank.heartbeat.finish()
    except BaseException as error:
        rank.fail(error)


def _is_launcher_var(name: str) -> bool:
    return name in _LAUNCHER_ENV_VARS or name.startswith(_LAUNCHER_ENV_PREFIXES)


class RankProcess:
    """Per-process state of a rank: its recorder, heartbeat and exit reporting."""

    def __init__(self, job: RankJob, rank: int) -> None:
        self.job = job
        self.rank = rank
        self.role = job.roles[rank]
        self.recorder = RankLogRecorder(RankLog(rank, self.role), job.time_origin)
        self._lock = threading.Lock()
        self._ended = False
        with open(Path(job.folder, "steps"), "r+b") as file:
            self._steps = mmap.mmap(file.fileno(), 0)
        self.on_step(BEFORE_FIRST_STEP)
        with self._exit_if_unwritable():
            self.heartbeat = HeartbeatWriter(job.folder, rank, self.recorder)
        signums = {signal.SIGINT, job.stop_signal}
        if job.preemptible:
            signums.update(save_signals())
        call_on_signals(signums, self._on_signal)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})  # see `start_fork_server`
        self._treat_early_exit_as_failure()

    def on_step(self, step: int) -> None:
        """Publish the current step, so that it can be read even if this process is killed."""
        _STEP_NUMBER_STRUCT.pack_into(self._steps, self.rank * _STEP_NUMBER_STRUCT.size, step)

    def report_result(self, result: Any) -> None:
        """Write the exit report of a rank that finished normally. Raise `TypeError` if `result` is unpicklable."""
        report = ExitReport("returned", self.recorder.snapshot(), result)
        try:
            data = cloudpickle.dumps(report)
        except Exception as error:
            raise TypeError(
                f"the {type(result).__name__} that `main(ctx)` returned on rank {self.rank} cannot be pickled; "
                f"return plain values and tensors ({error})"
            ) from error
        self._write_exit_report(data)

    def fail(self, error: BaseException) -> NoReturn:
        """Report `error` and exit the process. May be called from any thread."""
        peer_lost = self.recorder.comm_error is not None and self.recorder.comm_error in _exception_chain(error)
        if isinstance(error, RunError) and error.rank is None:
            error.rank = self.rank
        failure = RankFailure.from_exception(error, self.recorder.task_name, peer_lost)
        report = ExitReport("raised", self.recorder.snapshot(failed=True), failure=failure)
        self._write_exit_report(pickle.dumps(report))
        if peer_lost:
            time.sleep(_PEER_LOST_GRACE_SECONDS)
        _exit_now(1)

    def _on_signal(self, signum: int) -> None:
        if signum == self.job.stop_signal:
            self._exit_on_signal(signal.SIGTERM)
        elif self.job.preemptible:
            announce_preemption(self.job.folder, signum)
        else:
            self._exit_on_signal(signum)

    def _exit_on_signal(self, signum: int) -> None:
        self._write_exit_report(pickle.dumps(ExitReport("stopped", self.recorder.snapshot(failed=True), signal=signum)))
        _exit_now(128 + signum)

    def _write_exit_report(self, data: bytes) -> None:
        """Write the exit report atomically. Only the first call has an effect."""
        with self._lock, self._exit_if_unwritable():
            if self._ended:
                return
            path = exit_report_path(self.job.folder, self.rank)
            path.with_suffix(".part").write_bytes(data)
            path.with_suffix(".part").rename(path)
            self._ended = True

    @contextmanager
    def _exit_if_unwritable(self) -> Iterator[None]:
        """Exit if the block cannot write to the run folder, through which errors are otherwise reported."""
        try:
            yield
        except OSError as error:
            logger.error("rank %d cannot write to %r: %s", self.rank, self.job.folder, error.strerror)
            _exit_now(UNWRITABLE_FOLDER_EXIT_CODE)

    def _treat_early_exit_as_failure(self) -> None:
        """Make `os._exit(0)` during a run count as a failure, since the launcher would otherwise wait forever."""
        process = os.getpid()

        def checked_exit(status: int) -> NoReturn:
            early = os.getpid() == process and status == 0 and not self._ended
            _real_exit(EARLY_EXIT_CODE if early else status)

        os._exit = checked_exit


def exit_report_path(folder: str, rank: int) -> Path:
    """Return the path of a rank's exit report."""
    return Path(folder, f"rank-{rank}.end")


def read_exit_reports(folder: str, num_ranks: int) -> list[ExitReport | None]:
    """Return each rank's exit report, or None if it wrote none."""
    paths = [exit_report_path(folder, rank) for rank in range(num_ranks)]
    return [pickle.loads(path.read_bytes()) if path.exists() else None for path in paths]


def create_steps_file(folder: str, num_ranks: int) -> None:
    """Create the file in which each rank publishes its current training step."""
    Path(folder, "steps").write_bytes(_STEP_NUMBER_STRUCT.pack(NOT_STARTED) * num_ranks)


def read_current_steps(folder: str) -> list[int]:
    """Return each rank's current training step, or `BEFORE_FIRST_STEP` or `NOT_STARTED`."""
    return [step for (step,) in _STEP_NUMBER_STRUCT.iter_unpack(Path(folder, "steps").read_bytes())]


def call_on_signals(signums: Collection[int], handle: Callable[[int], None]) -> None:
    """Call `handle(signum)` in a separate thread on each of `signums`, unless user code handles it."""

    def noop_handler(signum: int, frame: Any) -> None:
        return

    def reset_handlers() -> None:
        signal.set_wakeup_fd(-1)
        for signum in signums:
            if signal.getsignal(signum) is noop_handler:
                signal.signal(signum, signal.SIG_DFL)

    def watch() -> None:
        while data := os.read(read, 1):
            if data[0] in signums and signal.getsignal(data[0]) is noop_handler:
                handle(data[0])

    read, write = os.pipe()
    os.set_blocking(write, False)
    for signum in signums:
        signal.signal(signum, noop_handler)
    signal.set_wakeup_fd(write, warn_on_full_buffer=False)
    os.register_at_fork(after_in_child=reset_handlers)  # Forked data loader workers must handle their own signals.
    threading.Thread(target=watch, name="signals", daemon=True).start()


def _exit_now(status: int) -> NoReturn:
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except (OSError, ValueError):
            continue
    os._exit(status)


def _exception_chain(error: BaseException | None) -> list[BaseException]:
    chain: list[BaseException] = []
    while error is not None and error not in chain:
        chain.append(error)
        error = error.__cause__ or error.__context__
    return chain


def _try_pickle_error(error: BaseException) -> bytes | None:
    if not isinstance(error, GeartrainError):
        return None
    try:
        data = pickle.dumps(error)
        pickle.loads(data)
    except Exception:
        return None
    return data
