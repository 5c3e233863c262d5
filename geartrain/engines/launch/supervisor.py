"""Starts the ranks of a run and supervises them, where torchrun's launcher cannot: when some may be lost, or when they
are on several machines.

torchrun's launcher ends every rank as soon as one is gone. Here a worker that is killed, stopped or leaves without a
word may be *lost*: it is written down, the others are told, and the run ends when they have ended. A rank that raises,
a service that is gone, a worker that is gone before its first step, and the last worker end the run as ever.

Where ranks may begin again, the others then save after the same step and leave, and all begin again from there: who
takes the place of a lost worker gets the state of a peer.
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

from geartrain.common.torch_compat import prefixed
from geartrain.engines.launch.attempts import Attempts
from geartrain.engines.launch.control_plane import ledger_name, post_entry
from geartrain.engines.launch.local import GRACE, Spares, Starter, one_thread_each, start_server
from geartrain.engines.launch.loopback import HOST, listening_store
from geartrain.engines.launch.outcome import Outcome
from geartrain.engines.launch.rank_process import Job, end_group, ending_path, read_endings, read_steps, run_rank
from geartrain.engines.launch.signals import signals_raised
from geartrain.engines.launch.watchdog.heartbeat import write_lost
from geartrain.training.core.control_plane import CHANGE, LEDGERS, LOST, PROGRESS


def left(rank: int) -> str:
    """The key in the store under which a rank, or who saw it die, says that it needs nobody any more."""
    return f"left {rank}"


class Process(Protocol):
    """What is asked of a rank's process, as of `multiprocessing.Process`, wherever it is."""

    @property
    def sentinel(self) -> int: ...

    @property
    def exitcode(self) -> int | None: ...

    def is_alive(self) -> bool: ...

    def join(self, timeout: float | None = None) -> None: ...

    def terminate(self) -> None: ...

    def kill(self) -> None: ...


class Hosts(Protocol):
    """Where ranks are started.

    Attributes:
        address: by which all ranks reach the store.
    """

    address: str

    def store(self) -> Any:
        """A new store for the ranks to meet in; it lives as long as the object."""

    def start(self, job: Job, rank: int, told: dict[str, str], prefix_output: bool) -> Process:
        """Start a rank with these variables."""

    def machines(self, job: Job) -> tuple[int, ...]:
        """The machine of each rank."""

    def clean(self) -> None:
        """End what the ranks, which have ended, have left behind."""


class ThisHost:
    """All ranks are processes of this machine."""

    address = HOST

    def __init__(self) -> None:
        self._started: list[int] = []

    def store(self) -> Any:
        return listening_store()

    def start(self, job: Job, rank: int, told: dict[str, str], prefix_output: bool) -> Process:
        assert not prefix_output, "only scripts have their output prefixed, and torchrun's launcher starts them here"
        process = multiprocessing.get_context("forkserver").Process(target=run_told, args=(job, told))
        with one_thread_each():
            start_server()
            process.start()
        assert process.pid is not None, "it has started"
        self._started.append(process.pid)
        return process

    def machines(self, job: Job) -> tuple[int, ...]:
        return (0,) * len(job.roles)

    def clean(self) -> None:
        while self._started:
            end_group(self._started.pop())


def run_told(job: Job, told: dict[str, str]) -> None:
    """In the rank's process."""
    os.environ.update(told)
    run_rank(job)


class _SignalReceived(BaseException):
    """This process got a signal that ends programs; its name is the argument."""


def supervised(hosts: Hosts, spares: Spares) -> Starter:
    """What starts ranks there and goes on without those that can be spared."""
    return partial(_supervise, hosts, spares)


def _supervise(
    hosts: Hosts, spares: Spares, job: Job, prefix_output: bool, outcome: Outcome, attempts: Attempts
) -> None:
    run = _Run(hosts, spares, job, prefix_output, outcome, attempts)
    try:
        with signals_raised(_SignalReceived):
            run.attempt()
            while attempts.restarts < attempts.most and (outcome.failed or _left(job)):
                attempts.begin_again(outcome.failed)
                run.attempt()
    except _SignalReceived as received:
        outcome.interrupted = str(received)
    except KeyboardInterrupt:
        outcome.interrupted = "SIGINT"


def _left(job: Job) -> bool:
    """Whether the workers have saved and left before the end, because one was lost."""
    results = [ending.result for ending in read_endings(job.folder, len(job.roles)) if ending]
    return any(isinstance(result, dict) and result.get("left") is not None for result in results)


class _Run:
    """See `_supervise` for the arguments."""

    def __init__(
        self, hosts: Hosts, spares: Spares, job: Job, prefix_output: bool, outcome: Outcome, attempts: Attempts
    ) -> None:
        self._hosts, self._spares, self._job, self._prefix = hosts, spares, job, prefix_output
        self._outcome, self._attempts = outcome, attempts

    def attempt(self) -> None:
        """Start all ranks, and wait until all have ended or the run cannot go on."""
        store = self._hosts.store()
        processes: dict[int, Process] = {}
        try:
            for rank in range(len(self._job.roles)):
                processes[rank] = self._hosts.start(self._job, rank, self._told(rank, store.port), self._prefix)
            self._attend(dict(processes), store)
        finally:
            _end(processes.values())
            self._hosts.clean()

    def _attend(self, running: dict[int, Process], store: Any) -> None:
        """Until all have ended, or one has whose end is that of the run."""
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
                if not self._spares(job, rank, outcome):
                    outcome.failed[rank] = status
                    return
                outcome.lost[rank] = status
                write_lost(job.folder, rank)
                for name in LEDGERS:
                    post_entry(prefixed(store, ledger_name(name)), [LOST, rank])
                if attempts.restarts < attempts.most:
                    post_entry(prefixed(store, ledger_name(PROGRESS)), [CHANGE])
                store.set(left(rank), "")

    def _told(self, rank: int, port: int) -> dict[str, str]:
        """What torchrun tells a rank."""
        machines, size = self._hosts.machines(self._job), len(self._job.roles)
        mates = [other for other in range(size) if machines[other] == machines[rank]]
        groups = list(dict.fromkeys(machines))
        told = {
            "RANK": rank,
            "LOCAL_RANK": mates.index(rank),
            "WORLD_SIZE": size,
            "LOCAL_WORLD_SIZE": len(mates),
            "MASTER_ADDR": self._hosts.address,
            "MASTER_PORT": port,
            "GROUP_RANK": groups.index(machines[rank]),
            "GROUP_WORLD_SIZE": len(groups),
            "ROLE_RANK": rank,
            "ROLE_WORLD_SIZE": size,
            "ROLE_NAME": "default",
            "TORCHELASTIC_USE_AGENT_STORE": True,
            "TORCHELASTIC_RESTART_COUNT": self._attempts.restarts,
            "TORCHELASTIC_MAX_RESTARTS": self._attempts.most,
            "TORCHELASTIC_RUN_ID": Path(self._job.folder).name,
        }
        return {name: str(value) for name, value in told.items()}


def may_be_lost(job: Job, rank: int, outcome: Outcome) -> bool:
    """Whether the others go on when this rank's process ends: it is a worker in training, and not the last one."""
    workers = job.roles.count("worker")
    if job.roles[rank] != "worker" or len(outcome.lost) + 1 == workers or read_steps(job.folder)[rank] < 0:
        return False
    ending = read_endings(job.folder, len(job.roles))[rank] if ending_path(job.folder, rank).exists() else None
    return ending is None or (ending.how == "stopped" and ending.signal != signal.SIGINT)


def _end(processes: Iterable[Process]) -> None:
    """Ask those that are left to stop, and insist after a while."""
    there = list(processes)
    for process in there:
        if process.is_alive():
            process.terminate()
    end = time.monotonic() + GRACE
    for process in there:
        process.join(max(0.0, end - time.monotonic()))
        if process.is_alive():
            process.kill()
            process.join(GRACE)
