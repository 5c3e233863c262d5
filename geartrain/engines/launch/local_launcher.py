"""Starts a run's ranks as local processes with torchelastic and reports how they ended.

Processes come from a server that has already loaded PyTorch, so only the first run of a program pays for that. Measured
on two slow cores, two ranks: 2.4 s for the first run, 0.2 s for each later one, against 3.2 s for every run without it;
what the first step of an optimizer loads is another 1.5 s, which the server has paid too.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing import forkserver, resource_tracker
from pathlib import Path
from typing import Any

import cloudpickle
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, SignalException, Std

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.lazy_pickle import use_lazy_pickle_folder
from geartrain.common.os_features import require_posix
from geartrain.common.torch_compat import SLOW_IMPORTS
from geartrain.common.units import parse_time
from geartrain.engines.launch.child_processes import KILL_GRACE_SECONDS, configure_child_interpreters
from geartrain.engines.launch.cleanup import new_run_folder
from geartrain.engines.launch.elastic_agent import LocalRunAgent
from geartrain.engines.launch.loopback import LOOPBACK_ENV
from geartrain.engines.launch.preemption import has_received_ctrl_c
from geartrain.engines.launch.rank_exits import LaunchOutcome
from geartrain.engines.launch.rank_process import (
    NOT_STARTED,
    LaunchProgram,
    RankJob,
    create_steps_file,
    read_current_steps,
    run_rank,
)
from geartrain.engines.launch.restart_tracker import RestartTracker
from geartrain.engines.launch.watchdog.watchdog import SignalRankFn, Watchdog, signal_local_rank
from geartrain.perf.trace.rank_log import RunRecord

PRELOADED_MODULES = [
    "torch",
    "torch.distributed",
    "torch.distributed.elastic.agent.server.local_elastic_agent",
    *SLOW_IMPORTS,
    "geartrain.engines.real.engine",
    "geartrain.training.checkpoint.serialization",
]
PRELOADED_TRAINING_MODULES = ["geartrain.strategies.preloading", "geartrain.models.tasks.registry"]
"""Modules preloaded for programs that train a task. Scripts do not need them."""
FORK_SERVER_MODULE = "geartrain.engines.launch.fork_server"
"""Module that the fork server imports last, to freeze garbage collection and make its exit fast."""
DEFAULT_TIMEOUT = 8.0
"""Default seconds without progress on any rank after which a run is aborted as hung (heuristic)."""
_MIN_TIMEOUT = 2.0  # seconds; four heartbeats
_NOISY_LOGGERS = ("torch.distributed.elastic", "torch.distributed.launcher", "torch.multiprocessing", "torchelastic")


def parse_timeout(text: str | None) -> float:
    """Parse a duration such as "5 min" into seconds. None gives `DEFAULT_TIMEOUT`."""
    if text is None:
        return DEFAULT_TIMEOUT
    seconds = parse_time(text)
    if seconds < _MIN_TIMEOUT:
        raise ConfigurationError(
            f"a timeout of {text} is too short: ranks report their progress twice a second; give at least "
            f'"{_MIN_TIMEOUT:g} s"'
        )
    return seconds


StartRanksFn = Callable[[RankJob, bool, LaunchOutcome, RestartTracker], None]
"""Starts a job's processes, waits for them and records failures in the outcome.

After a failure it restarts all ranks, up to the restart limit.
"""

RankLossPolicy = Callable[[RankJob, int, LaunchOutcome], bool]
"""Predicate for whether a run can continue without a given rank."""


def requires_all_ranks(job: RankJob, rank: int, outcome: LaunchOutcome) -> bool:
    """Return False, meaning that the run cannot continue without the failed `rank`. This is the default policy."""
    return False


def launch(
    program: LaunchProgram,
    roles: Sequence[str],
    *,
    prefix_output: bool = False,
    timeout: float = DEFAULT_TIMEOUT,
    engine: str = "real",
    start: StartRanksFn | None = None,
    can_lose: RankLossPolicy = requires_all_ranks,
    max_restarts: int = 0,
    send: SignalRankFn = signal_local_rank,
    preemptible: bool = False,
) -> RunRecord:
    """Run `program` in one process per rank, with roles such as "worker", and return the logs once all have exited.

    Args:
        prefix_output: Whether to prefix each output line with "[rank] ".
        timeout: Seconds without progress before the run is aborted.
        engine: Name of the engine.
        start: Starts the processes. Defaults to torchelastic on this host.
        can_lose: Decides whether a hung rank can be killed while the others continue.
        max_restarts: Limit on restarts of all ranks after a failure.
        send: Sends a signal to a rank. See `Watchdog`.
        preemptible: See `RankJob`. It needs a `start` that runs a `PreemptionMonitor`.

    Raises:
        ConfigurationError: If the program cannot be pickled.
        RunError: If a rank fails or the run hangs. See `LaunchOutcome.to_run_record`.
    """
    require_posix("a run on real processes")
    outcome = LaunchOutcome(tuple(roles), engine)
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
                preemptible=preemptible,
                timeout=timeout,
            )
        watchdog = Watchdog(
            folder, outcome.roles, timeout, lambda rank: can_lose(job, rank, outcome), send, job.stop_signal
        )
        with watchdog:
            attempts = RestartTracker(job, outcome, watchdog, max_restarts)
            (start or _run_processes)(job, prefix_output, outcome, attempts)
        # An error while the workers were saving says more than the Ctrl-C that asked them to.
        if has_received_ctrl_c(folder) and not outcome.failed_exit_codes:
            outcome.interrupted = "SIGINT"
        if outcome.interrupted and NOT_STARTED in read_current_steps(folder):
            kill_fork_server()
        attempts.collect_exit_reports()
        outcome.wall_seconds = time.monotonic() - start_time
        try:
            return attempts.merge_records(outcome.to_run_record())
        except RunError as error:
            assert isinstance(error.record, RunRecord), "the errors of `to_run_record` carry the record"
            error.record = attempts.merge_records(error.record)
            raise
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _run_processes(job: RankJob, prefix_output: bool, outcome: LaunchOutcome, attempts: RestartTracker) -> None:
    before = set(multiprocessing.active_children())
    try:
        with _restore_signal_handlers(), _silence_torchelastic_logs():
            start_fork_server()
            agent = LocalRunAgent(
                Path(job.folder).name,
                run_rank,
                job,
                num_ranks=len(job.roles),
                max_restarts=attempts.max_restarts,
                on_restart=attempts.prepare_restart,
                logs_specs=_torchelastic_log_specs(job, prefix_output),
                log_line_prefix_template="[${rank}] " if prefix_output else None,
                grace=KILL_GRACE_SECONDS,
            )
            try:
                if agent.run().is_failed():
                    outcome.failed_exit_codes = agent.failed
            finally:
                agent.kill_leftover_processes()
    except SignalException as error:
        outcome.interrupted = signal.Signals(error.sigval).name
    except KeyboardInterrupt:
        outcome.interrupted = "SIGINT"
    finally:
        # Children remain only if the launcher itself was interrupted.
        for process in set(multiprocessing.active_children()) - before:
            process.kill()
            process.join(KILL_GRACE_SECONDS)


def _torchelastic_log_specs(job: RankJob, prefix_output: bool) -> DefaultLogsSpecs:
    """Return torchelastic's output settings, which route output through files if lines need a rank prefix."""
    if prefix_output:
        return DefaultLogsSpecs(log_dir=str(Path(job.folder, "output")), tee=Std.ALL)
    return DefaultLogsSpecs(log_dir=os.devnull)


def _pickle_program(program: LaunchProgram) -> bytes:
    try:
        return bytes(cloudpickle.dumps(program))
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


@contextmanager
def _restore_signal_handlers() -> Iterator[None]:
    """Restore the signal handlers on exit, since torchelastic leaves its own installed."""
    name = "TORCHELASTIC_SIGNALS_TO_HANDLE"
    environ = os.environ.get(name)
    main = threading.current_thread() is threading.main_thread()
    signums = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT) if main else ()
    handlers: dict[signal.Signals, Any] = {signum: signal.getsignal(signum) for signum in signums}
    try:
        yield
    finally:
        for signum, handler in handlers.items():
            signal.signal(signum, handler)
        os.environ.pop(name, None)
        if environ is not None:
            os.environ[name] = environ


@contextmanager
def _silence_torchelastic_logs() -> Iterator[None]:
    """Silence torchelastic's failure logs, which duplicate `RankFailed`."""
    names = [name for name in logging.root.manager.loggerDict if name.startswith(_NOISY_LOGGERS)]
    loggers = [logger for logger in map(logging.getLogger, names) if not logger.disabled]
    for logger in loggers:
        logger.disabled = True
    try:
        sys.stdout.flush()
        yield
    finally:
        for logger in loggers:
            logger.disabled = False
