"""A task that kills one worker's process in mid-run. Subprocesses import it by name."""

import os
import signal
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task
from tests.conformance.tasks import CurveFitTask


@dataclass(frozen=True)
class CrashingTask(Task):
    """Like `CurveFitTask`, but a rank kills itself when it takes the batch of one step."""

    name = "mortal"
    source = "made for tests"

    rank: int = 1
    step: int = 5
    number: int = signal.SIGKILL

    def build_model(self, seed: int) -> nn.Module:
        return CurveFitTask().build_model(seed)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return CurveFitTask().build_optimizer(model)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return CurveFitTask().batch_loss(model, batch)

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return {"first": next(model.parameters()).flatten()[0].item()}

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        batches = CurveFitTask().batches(rank, num_workers, batch, seed)
        return _CrashingBatches(batches, self.step, self.number) if rank == self.rank else batches


class _CrashingBatches:
    def __init__(self, batches: Batches, step: int, number: int) -> None:
        self._batches, self._remaining, self._number = batches, step, number

    def take(self, num_samples: int | None = None) -> Batch:
        if self._remaining == 0:
            os.kill(os.getpid(), self._number)
            signal.pause()
        self._remaining -= 1
        return self._batches.take(num_samples)

    def state_dict(self) -> dict[str, int]:
        return {"remaining": self._remaining}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._remaining = state["remaining"]
