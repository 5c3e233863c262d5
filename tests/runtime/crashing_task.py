"""A task that kills one worker's process once and runs normally after the restart."""

import os
import signal
from dataclasses import dataclass
from pathlib import Path

from geartrain.training.task.batch import Batch, Batches
from tests.conformance.tasks import CurveFitTask


@dataclass(frozen=True, kw_only=True)
class DiesOnce(CurveFitTask):
    """Like `CurveFitTask`, but a rank kills itself in one step.

    Args:
        folder: where it leaves a sign that it has done so.
    """

    name = "dies once"

    folder: str
    rank: int = 1
    step: int = 15

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        inner = super().batches(rank, num_workers, batch, seed)
        return _Dying(inner, self, mortal=rank == self.rank)


class _Dying(Batches):
    def __init__(self, inner: Batches, task: DiesOnce, mortal: bool) -> None:
        self._inner, self._task, self._mortal, self._taken = inner, task, mortal, 0

    def take(self, num_samples: int | None = None) -> Batch:
        sign = Path(self._task.folder, "died")
        if self._mortal and self._taken == self._task.step and not sign.exists():
            sign.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        self._taken += 1
        return self._inner.take(num_samples)

    def state_dict(self) -> dict[str, object]:
        return {"inner": self._inner.state_dict(), "taken": self._taken}

    def load_state_dict(self, state: dict[str, object]) -> None:
        self._inner.load_state_dict(state["inner"])
        self._taken = state["taken"]
