"""The preflight check: two checks of `geartrain.check_strategies`, which `train` runs for a few steps first.

They run in a child process, so that they cannot change the task's variables, or fail or hang the training.

Its runs share one copy of the task, so a counter outside the model carries over. The plain loop therefore runs twice,
and a difference between the two is reported as such.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing.connection import Connection, Pipe

import psutil
import torch

from geartrain.common.errors import safe_str
from geartrain.common.os_features import IS_LINUX
from geartrain.common.resource_limits import available_memory_bytes
from geartrain.compare.conformance.checks import BATCH_PER_WORKER, ConformanceSuite
from geartrain.core.task.definition import Task, has_clients
from geartrain.core.task.meta_model import build_meta_model
from geartrain.runtime.launch.child_processes import ChildProcess, stop_processes
from geartrain.runtime.launch.landlock import restrict_writes
from geartrain.simulator.runs.arguments import resolve_cluster
from geartrain.simulator.runs.run import Run, with_cluster
from geartrain.simulator.simulated.host_gpus import can_use_torch_after_fork, spawn_without_gpus
from geartrain.strategies import parse
from geartrain.trainer.run.extensions import Finding
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.run import BaseRun

_STEPS = 3
_MAX_WORKERS = 8
_MAX_CPU_SECONDS = 5.0
_MAX_SECONDS = 30.0  # for a child that waits instead of computing
_MAX_PARAMETERS = 20_000_000  # Adam's updates of more would alone take that CPU time
_POLL_SECONDS = 0.05
_TOO_SLOW = "that takes more than a few seconds"
_TOO_LARGE = "that takes too much memory"

SPLIT_WARNING = "the result depends on how a batch is split: in the preflight check, {} differed from a plain loop. {}"
RESUME_WARNING = (
    "resuming changes the result: in the preflight check, {} differed from an uninterrupted run. Keep all state "
    "that training changes in a buffer or in the optimizer's state"
)
UNREPEATABLE_WARNING = (
    "two identical runs gave different weights, so the task has unseeded randomness or state outside its model. "
    "Checkpoints lose such state, and simulated workers share it; keep it in the model"
)
NOT_CHECKED_NOTE = "{} not checked, since {}; see `geartrain check`"


def preflight_check(run: BaseRun, options: RunOptions, is_resumed: bool) -> list[Finding]:
    """Return the findings for a run that is about to start. `train` calls this through an entry point."""
    check = PreflightCheck(
        task=run.training_task(),
        run=with_cluster(run),
        seed=options.seed,
        saves_checkpoints=options.out is not None and bool(options.checkpoint_every),
        is_resumed=is_resumed,
    )
    return check.findings()


class _CheckStoppedError(Exception):
    """The message completes `NOT_CHECKED_NOTE`."""


@dataclass(frozen=True, kw_only=True)
class PreflightCheck:
    """Measures whether splitting a batch and resuming change what `task` learns, as far as `run` does either.

    Attributes:
        task: The task as the user gave it, before any stream was declared a shard.
    """

    task: Task
    run: Run
    seed: int
    saves_checkpoints: bool
    is_resumed: bool

    def findings(self) -> list[Finding]:
        """Return the differences that were seen, and one note for whatever could not be checked."""
        pending = self._checks()
        if not pending:
            return []
        findings = []
        try:
            for finding in self._run_in_child():
                pending.pop(0)
                if finding is not None and finding not in findings:
                    findings.append(finding)
        except Exception as error:  # even a task that cannot leave this process may train
            reason = str(error) if isinstance(error, _CheckStoppedError) else "the preflight check's process failed"
            findings.append(Finding(NOT_CHECKED_NOTE.format(" and ".join(pending), reason)))
        return findings

    def _checks(self) -> list[str]:
        checks = []
        if self.run.workers > 1 or self.run.strategy.may_use_microbatches(self.run.workers):
            checks.append("batch split")
        if self.saves_checkpoints or self.is_resumed:
            checks.append("resume")
        return checks

    def _run_in_child(self) -> Iterator[Finding | None]:
        """Yield the result of each check. Raises `_CheckStoppedError` if they cost too much."""
        if sum(parameter.numel() for parameter in build_meta_model(self.task).parameters()) > _MAX_PARAMETERS:
            raise _CheckStoppedError(_TOO_SLOW)
        spare_bytes = (available_memory_bytes() or psutil.virtual_memory().available) // 4
        reader, writer = Pipe(duplex=False)
        with reader, writer, tempfile.TemporaryDirectory(prefix="geartrain-preflight-") as folder:
            main = partial(self._child_main, folder)
            if can_use_torch_after_fork():
                child = ChildProcess("fork", main, writer)
            elif psutil.Process().memory_info().rss > spare_bytes:  # a new interpreter gets a copy of the data
                raise _CheckStoppedError(_TOO_LARGE)
            else:
                child = spawn_without_gpus(main, writer)
            try:
                yield from self._receive(reader, psutil.Process(child.pid), spare_bytes)
            finally:
                stop_processes([child], grace=0)

    def _receive(self, reader: Connection, child: psutil.Process, spare_bytes: int) -> Iterator[Finding | None]:
        deadline = time.monotonic() + _MAX_SECONDS
        if not reader.poll(_MAX_SECONDS):
            raise _CheckStoppedError(_TOO_SLOW)
        start_seconds, start_bytes = reader.recv()  # a new interpreter's imports do not count
        for _ in self._checks():
            while not reader.poll(_POLL_SECONDS):
                seconds, nbytes = _usage(child)
                if seconds - start_seconds > _MAX_CPU_SECONDS or time.monotonic() > deadline:
                    raise _CheckStoppedError(_TOO_SLOW)
                if nbytes - start_bytes > spare_bytes:
                    raise _CheckStoppedError(_TOO_LARGE)
            yield reader.recv()

    def _child_main(self, folder: str, writer: Connection) -> None:
        torch.set_num_threads(1)  # the parent's thread pool does not survive a fork
        tempfile.tempdir = folder  # which the parent deletes, even if it kills this process
        if IS_LINUX:
            with suppress(OSError):  # the kernel is too old
                restrict_writes([folder, "/dev"])  # `after_step` may save a model, over that of the resumed run
        # What the task prints, and a `breakpoint()` in it, belong to the training.
        with open(os.devnull, "r+", encoding="utf-8") as null:
            for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
                os.dup2(null.fileno(), descriptor)
                setattr(sys, name, null)
            writer.send(_usage(psutil.Process()))
            for check in self._checks():
                try:
                    finding = self._run_check(check)
                except Exception as error:
                    cause = error.__cause__ or error
                    reason = f"a read-only run on the CPU raised {type(cause).__name__}"
                    if lines := safe_str(cause).splitlines():
                        reason += f" ({lines[0]})"
                    finding = Finding(NOT_CHECKED_NOTE.format(check, reason), has_raised=True)
                writer.send(finding)

    def _run_check(self, check: str) -> Finding | None:
        run = self.run
        strategy = parse("ddp")
        suite = ConformanceSuite(
            task=self.task,
            cluster=resolve_cluster("ethernet-10g"),
            workers=2,
            batch=min(run.batch, 2 * BATCH_PER_WORKER),
            steps=_STEPS,
            seed=self.seed,
            is_preflight=True,
        )
        if check == "resume":
            suite = replace(suite, workers=1)
            outcome = suite.check_resume(strategy)
            if outcome.status == "passed":
                return None
        else:
            # No plain loop equals a strategy that changes learning, so there `ddp` shows what a split does to the task.
            if run.strategy.effect == "exact" and run.workers <= _MAX_WORKERS:
                strategy = run.strategy
                batch = run.batch
                if not strategy.may_use_microbatches(run.workers):
                    batch = min(batch, run.workers * BATCH_PER_WORKER)
                suite = replace(suite, cluster=run.cluster.without_faults(), workers=run.workers, batch=batch)
            outcome = suite.check_matches_single_process(strategy)
            # If every worker gets the whole batch, the strategy may not split it at all, as with gears of speed 1.
            has_one_shard = run.workers <= _MAX_WORKERS and run.strategy.data_shard(0, run.workers)[1] == 1
            if outcome.status != "passed" and strategy is not run.strategy and has_one_shard:
                own_outcome = replace(suite, workers=run.workers).check_matches_single_process(run.strategy)
                if own_outcome.status == "passed":
                    return None

        if not suite.is_repeatable():  # the measured tolerance then hides differences
            shares_state = run.engine == "simulated" and run.workers > 1
            return Finding(UNREPEATABLE_WARNING, is_warning=self.is_resumed or shares_state)
        if outcome.status == "passed":
            return None
        if outcome.status == "skipped":
            return Finding(NOT_CHECKED_NOTE.format(check, outcome.message.rpartition(": ")[2]))
        if check == "resume":
            return Finding(RESUME_WARNING.format(outcome.parameter), is_warning=self.is_resumed)
        trains_alone = has_clients(self.task) and run.strategy.effect != "exact"
        if trains_alone and not run.strategy.may_use_microbatches(run.workers):
            return None  # each client has a batch of its own, which nothing splits
        return Finding(SPLIT_WARNING.format(outcome.parameter, suite.split_advice(strategy)), is_warning=True)


def _usage(process: psutil.Process) -> tuple[float, int]:
    """Return the CPU seconds and the resident bytes of a process."""
    times = process.cpu_times()
    return times.user + times.system, process.memory_info().rss
