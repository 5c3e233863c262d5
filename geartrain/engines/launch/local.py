"""Starts the ranks of a run as processes with torchrun's launcher, waits for them, and says why they ended.

Processes come from a server that has already loaded PyTorch, so only the first run of a program pays for that. Measured
on two slow cores, two ranks: 2.4 s for the first run, 0.2 s for each later one, against 3.2 s for every run without it;
what the first step of an optimizer loads is another 1.5 s, which the server has paid too.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import pickle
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

from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, SignalException, Std

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.torch_compat import SLOW_IMPORTS
from geartrain.common.units import parse_time
from geartrain.engines.launch.agent import Agent
from geartrain.engines.launch.attempts import Attempts
from geartrain.engines.launch.cleanup import new_run_folder
from geartrain.engines.launch.loopback import INTERFACES
from geartrain.engines.launch.outcome import Outcome
from geartrain.engines.launch.rank_process import NOT_THERE, Job, Program, make_steps, read_steps, run_rank
from geartrain.engines.launch.watchdog.watchdog import SendSignal, Watchdog, send_here
from geartrain.perf.trace.log import RunRecord

PRELOAD = [
    "torch",
    "torch.distributed",
    "torch.distributed.elastic.agent.server.local_elastic_agent",
    *SLOW_IMPORTS,
    "geartrain.engines.real.engine",
    "geartrain.training.checkpoint.serialization",
]
TRAINING = ["geartrain.strategies", "geartrain.models.tasks"]
"""What programs name that train a task; scripts do without."""
FORK_SERVER = "geartrain.engines.launch.fork_server"
"""Loaded last."""
PATIENCE = 8.0
"""Seconds without progress after which a run is ended, see `Watchdog`; chosen."""
_LEAST_PATIENCE = 2.0  # seconds; four beats
GRACE = 5  # seconds that a rank gets to stop before it is killed; chosen
_LOUD = ("torch.distributed.elastic", "torch.distributed.launcher", "torch.multiprocessing", "torchelastic")


def parse_patience(text: str | None) -> float:
    """Seconds of a text like "5 min"; `PATIENCE` without one."""
    if text is None:
        return PATIENCE
    seconds = parse_time(text)
    if seconds < _LEAST_PATIENCE:
        raise ConfigurationError(
            f"a timeout of {text} is too short: ranks report their progress twice a second; give at least "
            f'"{_LEAST_PATIENCE:g} s"'
        )
    return seconds


Starter = Callable[[Job, bool, Outcome, Attempts], None]
"""Starts the processes of a job, waits for their ends, and writes into the outcome how they failed.

It starts all of them again after a failure, as often as the attempts allow.
"""

Spares = Callable[[Job, int, Outcome], bool]
"""Whether a run can go on without a rank."""


def spares_none(job: Job, rank: int, outcome: Outcome) -> bool:
    """A run that needs all of its ranks."""
    return False


def launch(
    program: Program,
    roles: Sequence[str],
    *,
    prefix_output: bool = False,
    patience: float = PATIENCE,
    engine: str = "real",
    start: Starter | None = None,
    spares: Spares = spares_none,
    max_restarts: int = 0,
    send: SendSignal = send_here,
) -> RunRecord:
    """Run a program on one process per role and wait for the end of all; raises what `Outcome.record` does.

    Args:
        prefix_output: print each line that a rank prints after "[rank] ".
        patience: seconds without progress after which the run is ended.
        engine: name of the engine.
        start: how processes are started; by default with torchrun's launcher, on this host.
        spares: of ranks that hang, those that are ended while the others go on.
        max_restarts: how often all ranks begin again when one has failed.
        send: see `Watchdog`.

    Raises ConfigurationError when the program cannot be sent to another process.
    """
    outcome, begun = Outcome(tuple(roles), engine), time.monotonic()
    folder = new_run_folder()
    try:
        make_steps(folder, len(roles))
        job = Job(folder, outcome.roles, begun, {**os.environ, **INTERFACES}, _pickled(program))
        with Watchdog(folder, outcome.roles, patience, lambda rank: spares(job, rank, outcome), send) as watchdog:
            attempts = Attempts(job, outcome, watchdog, max_restarts)
            (start or _run_processes)(job, prefix_output, outcome, attempts)
        if outcome.interrupted and NOT_THERE in read_steps(folder):
            end_server()
        attempts.look()
        outcome.wall = time.monotonic() - begun
        try:
            return attempts.whole(outcome.record())
        except RunError as error:
            assert isinstance(error.record, RunRecord), "an outcome keeps it"
            error.record = attempts.whole(error.record)
            raise
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _run_processes(job: Job, prefix_output: bool, outcome: Outcome, attempts: Attempts) -> None:
    before = set(multiprocessing.active_children())
    try:
        with _signals_given_back(), _quiet_launcher(), one_thread_each():
            start_server()
            agent = Agent(
                Path(job.folder).name,
                run_rank,
                job,
                num_ranks=len(job.roles),
                max_restarts=attempts.most,
                begins_again=attempts.begin_again,
                logs_specs=_logs(job, prefix_output),
                log_line_prefix_template="[${rank}] " if prefix_output else None,
                grace=GRACE,
            )
            try:
                if agent.run().is_failed():
                    outcome.failed = agent.failed
            finally:
                agent.clean()
    except SignalException as error:
        outcome.interrupted = signal.Signals(error.sigval).name
    except KeyboardInterrupt:
        outcome.interrupted = "SIGINT"
    finally:
        # Only a launcher that was itself cut short leaves any.
        for process in set(multiprocessing.active_children()) - before:
            process.kill()
            process.join(GRACE)


def _logs(job: Job, prefix_output: bool) -> DefaultLogsSpecs:
    """Where output goes: with a prefix it takes the way through files."""
    if prefix_output:
        return DefaultLogsSpecs(log_dir=str(Path(job.folder, "output")), tee=Std.ALL)
    return DefaultLogsSpecs(log_dir=os.devnull)


def _pickled(program: Program) -> bytes:
    try:
        return pickle.dumps(program)
    except Exception as error:
        raise ConfigurationError(
            f"the program cannot be pickled for another process: {error}\n"
            "  give a function (or an instance of a class) that stands at the top of a module, and only plain values, "
            "tensors and modules with it; no lambda, no function inside a function, no open file"
        ) from error


def start_server() -> None:
    """Start the process that ranks are forked from, unless it runs; it loads what they need.

    What this process has loaded of `TRAINING` is taken to be needed: each rank would take a third of a second for it.
    SIGINT from a terminal would break off its imports, so it is held back; ranks let it through once they can answer.
    """
    needed = [name for name in TRAINING if name in sys.modules]
    multiprocessing.set_forkserver_preload([*PRELOAD, *needed, FORK_SERVER])
    resource_tracker.ensure_running()  # else the server starts it, which lets SIGINT through
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        forkserver.ensure_running()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def end_server() -> None:
    """Kill the server: after Ctrl-C while it still loads, it would begin ranks that no process waits for."""
    pid = getattr(forkserver, "_forkserver", None) and getattr(forkserver._forkserver, "_forkserver_pid", None)
    if pid:
        os.kill(pid, signal.SIGKILL)


@contextmanager
def one_thread_each() -> Iterator[None]:
    """As torchrun does: the threads of several ranks would fight for the cores. The server of processes inherits it."""
    given = os.environ.get("OMP_NUM_THREADS")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    try:
        yield
    finally:
        if given is None:
            del os.environ["OMP_NUM_THREADS"]


@contextmanager
def _signals_given_back() -> Iterator[None]:
    """The launcher takes signals over in the main thread and keeps them."""
    name = "TORCHELASTIC_SIGNALS_TO_HANDLE"
    environ = os.environ.get(name)
    main = threading.current_thread() is threading.main_thread()
    numbers = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT) if main else ()
    handlers: dict[signal.Signals, Any] = {number: signal.getsignal(number) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        os.environ.pop(name, None)
        if environ is not None:
            os.environ[name] = environ


@contextmanager
def _quiet_launcher() -> Iterator[None]:
    """What the launcher would log about a failed rank, `RankFailed` says in our own words."""
    names = [name for name in logging.root.manager.loggerDict if name.startswith(_LOUD)]
    loggers = [logger for logger in map(logging.getLogger, names) if not logger.disabled]
    for logger in loggers:
        logger.disabled = True
    try:
        sys.stdout.flush()
        yield
    finally:
        for logger in loggers:
            logger.disabled = False
