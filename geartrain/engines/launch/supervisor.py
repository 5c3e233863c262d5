"""Supervises ranks in runs that tolerate lost workers or span several nodes.

torchrun stops all ranks as soon as one dies. Here a worker that is killed, is stopped or exits silently can be marked
as lost: the others are notified and continue. The run still fails if a rank raises, a service dies, a worker dies
before its first step, or the last worker dies.

If restarts are allowed, the survivors checkpoint after the same step and all ranks restart. A replacement worker takes
a peer's state.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from collections.abc import Iterable
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any, Protocol

from geartrain.common.torch_compat import make_prefix_store
from geartrain.engines.launch.attempts import RestartTracker
from geartrain.engines.launch.control_plane import control_log_prefix, post_entry
from geartrain.engines.launch.local import GRACE_PERIOD, CanLoseRank, RankStarter, single_omp_thread, start_fork_server
from geartrain.engines.launch.loopback import LOOPBACK_ADDRESS, create_server_store
from geartrain.engines.launch.outcome import LaunchOutcome
from geartrain.engines.launch.rank_process import (
    RankJob,
    exit_report_path,
    kill_process_group,
    read_exit_reports,
    read_steps,
    run_rank,
)
from geartrain.engines.launch.signals import raise_on_signals
from geartrain.engines.launch.watchdog.heartbeat import mark_lost
from geartrain.training.core.control_plane import CONTROL_LOG_NAMES, MEMBERSHIP_CHANGE, PROGRESS, WORKER_LOST


def rank_done_key(rank: int) -> str:
    """Return the store key that is set once `rank` has finished or been lost."""
    return f"left {rank}"


class ProcessHandle(Protocol):
    """The subset of `multiprocessing.Process` needed to supervise a local or remote rank."""

    @property
    def sentinel(self) -> int: ...

    @property
    def exitcode(self) -> int | None: ...

    def is_alive(self) -> bool: ...

    def join(self, timeout: float | None = None) -> None: ...

    def terminate(self) -> None: ...

    def kill(self) -> None: ...


class HostBackend(Protocol):
    """Starts rank processes on one or more hosts.

    Attributes:
        address: Address at which all ranks reach the store.
    """

    address: str

    def store(self) -> Any:
        """Create a rendezvous store whose server lives as long as the returned object."""

    def start(self, job: RankJob, rank: int, rank_env: dict[str, str], prefix_output: bool) -> ProcessHandle:
        """Start a rank with the environment variables `rank_env`."""

    def machines(self, job: RankJob) -> tuple[int, ...]:
        """The machine of each rank."""

    def clean(self) -> None:
        """Kill any child processes left by ranks that have exited."""


class LocalHostBackend:
    """`HostBackend` that starts all ranks on this host."""

    address = LOOPBACK_ADDRESS

    def __init__(self) -> None:
        self._started: list[int] = []

    def store(self) -> Any:
        return create_server_store()

    def start(self, job: RankJob, rank: int, rank_env: dict[str, str], prefix_output: bool) -> ProcessHandle:
        assert not prefix_output, "only scripts have their output prefixed, and torchrun's launcher starts them here"
        process = multiprocessing.get_context("forkserver").Process(target=run_rank_with_env, args=(job, rank_env))
        with single_omp_thread():
            start_fork_server()
            process.start()
        assert process.pid is not None, "it has started"
        self._started.append(process.pid)
        return process

    def machines(self, job: RankJob) -> tuple[int, ...]:
        return (0,) * len(job.roles)

    def clean(self) -> None:
        while self._started:
            kill_process_group(self._started.pop())


def run_rank_with_env(job: RankJob, rank_env: dict[str, str]) -> None:
    """Apply `rank_env` and run the rank. Runs in the child process."""
    os.environ.update(rank_env)
    run_rank(job)


class _SignalReceived(BaseException):
    """This process got a signal that ends programs; its name is the argument."""


def make_supervised_starter(hosts: HostBackend, can_lose: CanLoseRank) -> RankStarter:
    """Return a starter that runs ranks on `hosts` and tolerates the losses that `can_lose` allows."""
    return partial(_supervise, hosts, can_lose)


def _supervise(
    hosts: HostBackend,
    can_lose: CanLoseRank,
    job: RankJob,
    prefix_output: bool,
    outcome: LaunchOutcome,
    attempts: RestartTracker,
) -> None:
    run = _AttemptRunner(hosts, can_lose, job, prefix_output, outcome, attempts)
    try:
        with raise_on_signals(_SignalReceived):
            run.attempt()
            while attempts.restarts < attempts.max_restarts and (outcome.failed or _exited_for_restart(job)):
                attempts.prepare_restart(outcome.failed)
                run.attempt()
    except _SignalReceived as received:
        outcome.interrupted = str(received)
    except KeyboardInterrupt:
        outcome.interrupted = "SIGINT"


def _exited_for_restart(job: RankJob) -> bool:
    """Return whether the workers checkpointed and exited early because one was lost."""
    results = [report.result for report in read_exit_reports(job.folder, len(job.roles)) if report]
    return any(isinstance(result, dict) and result.get("left") is not None for result in results)


class _AttemptRunner:
    """Starts and monitors the processes of each attempt of a run."""

    def __init__(
        self,
        hosts: HostBackend,
        can_lose: CanLoseRank,
        job: RankJob,
        prefix_output: bool,
        outcome: LaunchOutcome,
        attempts: RestartTracker,
    ) -> None:
        self._hosts, self._can_lose, self._job, self._prefix = hosts, can_lose, job, prefix_output
        self._outcome, self._attempts = outcome, attempts

    def attempt(self) -> None:
        """Start all ranks and wait until they exit or the run cannot continue."""
        store = self._hosts.store()
        processes: dict[int, ProcessHandle] = {}
        try:
            for rank in range(len(self._job.roles)):
                processes[rank] = self._hosts.start(self._job, rank, self._torchrun_env(rank, store.port), self._prefix)
            self._monitor(dict(processes), store)
        finally:
            _terminate_all(processes.values())
            self._hosts.clean()

    def _monitor(self, running: dict[int, ProcessHandle], store: Any) -> None:
        """Wait until all ranks have exited or a required one has failed."""
        job, outcome, attempts = self._job, self._outcome, self._attempts
        while running:
            wait([process.sentinel for process in running.values()])
            for rank, process in list(running.items()):
                if process.is_alive():
                    continue
                process.join()
                del running[rank]
                status = process.exitcode
                if not status:
                    continue
                if not self._can_lose(job, rank, outcome):
                    outcome.failed[rank] = status
                    return
                outcome.lost[rank] = status
                mark_lost(job.folder, rank)
                for name in CONTROL_LOG_NAMES:
                    post_entry(make_prefix_store(store, control_log_prefix(name)), [WORKER_LOST, rank])
                if attempts.restarts < attempts.max_restarts:
                    post_entry(make_prefix_store(store, control_log_prefix(PROGRESS)), [MEMBERSHIP_CHANGE])
                store.set(rank_done_key(rank), "")

    def _torchrun_env(self, rank: int, port: int) -> dict[str, str]:
        """Return the environment variables that torchrun would set for `rank`."""
        machines, size = self._hosts.machines(self._job), len(self._job.roles)
        local_ranks = [other for other in range(size) if machines[other] == machines[rank]]
        groups = list(dict.fromkeys(machines))
        rank_env = {
            "RANK": rank,
            "LOCAL_RANK": local_ranks.index(rank),
            "WORLD_SIZE": size,
            "LOCAL_WORLD_SIZE": len(local_ranks),
            "MASTER_ADDR": self._hosts.address,
            "MASTER_PORT": port,
            "GROUP_RANK": groups.index(machines[rank]),
            "GROUP_WORLD_SIZE": len(groups),
            "ROLE_RANK": rank,
            "ROLE_WORLD_SIZE": size,
            "ROLE_NAME": "default",
            "TORCHELASTIC_USE_AGENT_STORE": True,
            "TORCHELASTIC_RESTART_COUNT": self._attempts.restarts,
            "TORCHELASTIC_MAX_RESTARTS": self._attempts.max_restarts,
            "TORCHELASTIC_RUN_ID": Path(self._job.folder).name,
        }
        return {name: str(value) for name, value in rank_env.items()}


def can_lose_worker(job: RankJob, rank: int, outcome: LaunchOutcome) -> bool:
    """Return whether the run survives losing `rank`: a worker that is training and is not the last."""
    workers = job.roles.count("worker")
    if job.roles[rank] != "worker" or len(outcome.lost) + 1 == workers or read_steps(job.folder)[rank] < 0:
        return False
    report = (
        read_exit_reports(job.folder, len(job.roles))[rank] if exit_report_path(job.folder, rank).exists() else None
    )
    return report is None or (report.status == "stopped" and report.signal != signal.SIGINT)


def _terminate_all(processes: Iterable[ProcessHandle]) -> None:
    """Terminate the remaining processes, and kill them after the grace period."""
    remaining = list(processes)
    for process in remaining:
        if process.is_alive():
            process.terminate()
    deadline = time.monotonic() + GRACE_PERIOD
    for process in remaining:
        process.join(max(0.0, deadline - time.monotonic()))
        if process.is_alive():
            process.kill()
            process.join(GRACE_PERIOD)
