"""The local launcher, which starts a run's ranks on this node and reports how they ended.

Processes come from a server that has already loaded PyTorch, so only the first run of a program pays for that. Measured
on two slow cores, two ranks: 2.4 s for the first run, 0.2 s for each later one, against 3.2 s for every run without it;
what the first step of an optimizer loads is another 1.5 s, which the server has paid too.

torchelastic's agent is no alternative: it stops ranks with SIGTERM, on which ours save a checkpoint.
"""

from __future__ import annotations

import io
import multiprocessing
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

from geartrain.common.data_pickler import DataPickler
from geartrain.common.errors import ConfigurationError
from geartrain.common.lazy_pickle import use_lazy_pickle_folder
from geartrain.common.os_features import IS_POSIX, require_posix
from geartrain.common.torch_compat import SLOW_IMPORTS
from geartrain.core.sync.requests import PREEMPTED
from geartrain.core.trace.rank_log import RunRecord
from geartrain.runtime.launch.child_processes import (
    ChildProcess,
    configure_child_interpreters,
    stop_processes,
)
from geartrain.runtime.launch.cleanup import new_run_folder
from geartrain.runtime.launch.launcher_env import make_torchrun_env
from geartrain.runtime.launch.loopback import LOOPBACK_ADDRESS, LOOPBACK_ENV, create_server_store
from geartrain.runtime.launch.module_settings import capture_module_settings
from geartrain.runtime.launch.preemption import (
    PREEMPTION_POLL_SECONDS,
    PreemptionMonitor,
    announced_signal,
    has_received_ctrl_c,
)
from geartrain.runtime.launch.rank_exits import LaunchOutcome
from geartrain.runtime.launch.rank_process import (
    NOT_STARTED,
    LaunchProgram,
    RankJob,
    create_steps_file,
    read_current_steps,
    read_exit_reports,
    run_rank,
)
from geartrain.runtime.launch.signals import SignalReceived, raise_on_signals, save_on_signals
from geartrain.runtime.launch.torch_settings import TorchSettings, requested_threads
from geartrain.runtime.launch.watchdog.deadline import DEFAULT_TIMEOUT
from geartrain.runtime.launch.watchdog.watchdog import Watchdog

PRELOADED_MODULES = [
    "torch",
    "torch.distributed",
    *SLOW_IMPORTS,
    "geartrain.runtime.real.engine",
    "geartrain.checkpoint.serialization",
]
PRELOADED_TRAINING_MODULES = ["geartrain.trainer.run.preloading"]
"""Modules preloaded for programs that train a task."""
FORK_SERVER_MODULE = "geartrain.runtime.launch.fork_server"
"""Module that the fork server imports last, to freeze garbage collection and make its exit fast."""

StartRanksFn = Callable[[RankJob, LaunchOutcome], None]
"""Starts a job's processes, waits for them and records failures in the outcome."""


def launch(
    program: LaunchProgram,
    roles: Sequence[str],
    *,
    timeout: float = DEFAULT_TIMEOUT,
    engine: str = "real",
    start: StartRanksFn | None = None,
    num_threads: int | None = None,
    settings: TorchSettings | None = None,
    preemptible: bool = False,
) -> RunRecord:
    """Run `program` in one process per rank, with roles such as "worker", and return the logs once all have exited.

    Args:
        timeout: Seconds without progress before the run is aborted.
        engine: Name of the engine.
        start: Starts the processes elsewhere, such as in an emulated network.
        num_threads: Threads of each rank. Default: `OMP_NUM_THREADS` or else 1, as under torchrun.
        settings, preemptible: See `RankJob`.

    Raises:
        ConfigurationError: If the program cannot be pickled.
        RunError: If a rank fails or the run hangs. See `LaunchOutcome.to_run_record`.
    """
    require_posix("a run on real processes")
    outcome = LaunchOutcome(tuple(roles), engine)
    module_settings = capture_module_settings()
    start_time = time.monotonic()
    folder = new_run_folder()
    try:
        create_steps_file(folder, len(roles))
        with use_lazy_pickle_folder(folder):
            environ = {**os.environ, **LOOPBACK_ENV}
            job = RankJob(
                folder,
                outcome.roles,
                start_time,
                environ,
                _pickle_program(program),
                num_threads=num_threads or requested_threads() or 1,
                settings=settings,
                module_settings=module_settings,
                preemptible=preemptible,
            )

        with Watchdog(folder, outcome.roles, timeout, job.stop_signal) as watchdog:
            if start is None:
                _LocalLauncher(job, outcome).run()
            else:
                start(job, outcome)
        # An error while the workers were saving says more than the Ctrl-C that asked them to.
        if has_received_ctrl_c(folder) and not outcome.failed_exit_codes:
            outcome.interrupted = "SIGINT"
        if outcome.interrupted and NOT_STARTED in read_current_steps(folder):
            kill_fork_server()
        outcome.hang_diagnosis = watchdog.verdict
        outcome.exit_reports = read_exit_reports(folder, len(roles))
        outcome.last_step_by_rank = read_current_steps(folder)
        outcome.wall_seconds = time.monotonic() - start_time
        return outcome.to_run_record()
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@dataclass
class _LocalLauncher:
    """Starts and monitors all rank processes."""

    job: RankJob
    outcome: LaunchOutcome

    def run(self) -> None:
        """Run the job to its end, and record failures in the outcome."""
        try:
            with raise_on_signals(), ExitStack() as stack:
                if self.job.preemptible:
                    stack.enter_context(save_on_signals(self.job.request_save))
                self._run_ranks()
        except SignalReceived as received:
            self.outcome.interrupted = str(received)
        except KeyboardInterrupt:
            self.outcome.interrupted = "SIGINT"

    def _run_ranks(self) -> None:
        """Start all ranks and wait until they exit or the run cannot continue."""
        num_ranks = len(self.job.roles)
        sys.stdout.flush()
        start_fork_server()
        store = create_server_store()
        processes: list[ChildProcess] = []
        try:
            for rank in range(num_ranks):
                processes.append(self._start_rank(rank, store.port))
            self._monitor_ranks(dict(enumerate(processes)), store)
        except KeyboardInterrupt:
            if not self.job.preemptible:  # the user's code may have a handler for Ctrl-C
                stop_processes(processes, signum=signal.SIGINT)
            raise
        finally:
            stop_processes(processes, signum=self.job.stop_signal)

    def _start_rank(self, rank: int, port: int) -> ChildProcess:
        rank_env = make_torchrun_env(
            rank,
            (0,) * len(self.job.roles),
            address=LOOPBACK_ADDRESS,
            port=port,
            run_id=Path(self.job.folder).name,
        )
        return ChildProcess("forkserver", partial(_run_child, self.job, rank_env))

    def _monitor_ranks(self, running: dict[int, ChildProcess], store: Any) -> None:
        """Wait until all ranks have exited or one has failed."""
        num_workers = self.job.roles.count("worker")
        preemption = PreemptionMonitor(partial(announced_signal, self.job.folder), store, num_workers)
        while running:
            if preemption.poll():
                self.outcome.interrupted = PREEMPTED
                return
            wait([process.sentinel for process in running.values()], PREEMPTION_POLL_SECONDS)
            for rank, process in list(running.items()):
                if (status := process.wait(0)) is None:
                    continue
                del running[rank]
                if status:
                    self.outcome.failed_exit_codes[rank] = status
                    return


def _run_child(job: RankJob, rank_env: dict[str, str]) -> None:
    """Run a rank in this new process."""
    os.environ.update(rank_env)
    run_rank(job)


def _pickle_program(program: LaunchProgram) -> bytes:
    buffer = io.BytesIO()
    try:
        DataPickler(buffer).dump(program)
        return buffer.getvalue()
    except Exception as error:
        raise ConfigurationError(
            f"the program cannot be pickled for another process: {error}\n"
            "  it must not refer to open files, locks or generators; create them inside the program"
        ) from error


def start_fork_server() -> None:
    """Start the fork server, if it is not running, with the modules that ranks need preloaded.

    If this program uses strategies, that includes modules that would cost each rank a third of a second. SIGINT
    is blocked so that it cannot interrupt the imports, and ranks unblock it once they can handle it.
    """
    needed = PRELOADED_TRAINING_MODULES if "geartrain.strategies" in sys.modules else []
    multiprocessing.set_forkserver_preload([*PRELOADED_MODULES, *needed, FORK_SERVER_MODULE])
    with _block_signal(signal.SIGUSR1):  # the tracker ignores only SIGINT and SIGTERM by itself
        resource_tracker.ensure_running()  # else the server starts it, which lets SIGINT through
    with _block_signal(signal.SIGINT), configure_child_interpreters():
        forkserver.ensure_running()


def _forget_parents_fork_server() -> None:
    """Let a forked process start its own server. Python would wait for the inherited one, which is not its child."""
    server = vars(forkserver)["_forkserver"]
    if server._forkserver_pid is not None:
        os.close(server._forkserver_alive_fd)
        server.__init__()


if IS_POSIX:
    os.register_at_fork(after_in_child=_forget_parents_fork_server)


@contextmanager
def _block_signal(signum: signal.Signals) -> Iterator[None]:
    """Defer a signal in this thread. Processes that are started meanwhile keep it blocked."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signum})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def kill_fork_server() -> None:
    """Kill the fork server. After Ctrl-C during its imports, it would start orphaned ranks."""
    pid = getattr(forkserver, "_forkserver", None) and getattr(forkserver._forkserver, "_forkserver_pid", None)
    if pid:
        os.kill(pid, signal.SIGKILL)
