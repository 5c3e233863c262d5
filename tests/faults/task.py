"""A task of which one worker misbehaves in one step."""

import os
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from geartrain.core.task.batch import Batch, Batches
from geartrain.tasks.digits import Digits

RANK, STEP = 1, 3
SLOW_STEP_SECONDS = 12.0
"""Duration of the slow worker's step."""
FULL_DISK, DAMAGED = "finds the disk full", "finds a damaged checkpoint"
"""Faults that occur while saving or loading state."""


def spin() -> None:
    while True: pass  # fmt: skip  # noqa: E701


def wait_for_a_value() -> None:
    value = torch.zeros(1)
    while value.item() == 0: pass  # fmt: skip  # noqa: E701


def raise_error() -> None:
    raise ValueError("injected")


FAULT_ACTIONS: dict[str, Callable[[], object]] = {
    "killed": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "stopped": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    "spins": spin,
    "waits for a value": wait_for_a_value,
    "raises": raise_error,
    "leaves early": sys.exit,
    "is slow": lambda: time.sleep(SLOW_STEP_SECONDS),
}
"""Actions that the faulty worker runs before taking its batch. "gets NaN" alters the batch instead."""


@dataclass(frozen=True, kw_only=True)
class FaultyTask(Digits):
    """The digits task with an injected fault.

    Args:
        fault: A key of `FAULT_ACTIONS`, "gets NaN", or the name of a signal to send to `parent`.
        folder: Folder for the workers' PIDs and the time of the fault.
        parent: PID of the process that runs the ranks.
    """

    name = "faulty"

    fault: str
    folder: str
    parent: int = 0

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        Path(self.folder, f"process-{rank}").write_text(str(os.getpid()))
        inner = super().batches(rank, num_workers, batch, seed)
        return FaultyBatches(inner, self, rank)


class FaultyBatches(Batches):
    """The batches of a worker, with the fault if it is the faulty one."""

    def __init__(self, inner: Batches, task: FaultyTask, rank: int) -> None:
        self._rank = rank
        self._inner, self._task, self._step = inner, task, 0

    def take(self, num_samples: int | None = None) -> Batch:
        batch = self._inner.take(num_samples)
        self._step += 1
        moment = Path(self._task.folder, "moment")
        fault = self._task.fault
        if self._rank != RANK:
            # Asynchronous processes could use up the steps before the faulty one has reached its batch.
            if self._step > STEP + 1 and os.getpid() != self._task.parent:
                while not moment.exists():
                    time.sleep(0.01)
            return batch
        if fault in (FULL_DISK, DAMAGED):
            moment.write_text(str(time.monotonic()))
            return batch
        if self._step != STEP + 1:
            return batch
        moment.write_text(str(time.monotonic()))
        if fault in FAULT_ACTIONS:
            FAULT_ACTIONS[fault]()
        elif fault == "gets NaN":
            return replace(batch, data=(torch.full_like(batch.inputs, torch.nan), batch.targets))
        else:
            os.kill(self._task.parent, signal.Signals[fault])
        return batch

    def state_dict(self) -> dict[str, object]:
        return {"inner": self._inner.state_dict(), "step": self._step}

    def load_state_dict(self, state: dict[str, object]) -> None:
        self._inner.load_state_dict(state["inner"])
        self._step = state["step"]
