"""Immutable descriptions of a run: what it trains, with which strategy, and on how many workers."""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, TypeVar

from geartrain.core.strategy import Strategy, check_task_kind
from geartrain.trainer.run.arguments import check_batch_split, format_task

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task

EngineName = Literal["emulated", "real", "simulated"]


@dataclass(frozen=True, kw_only=True)
class BaseRun(ABC):
    """What the training library knows about a run. The simulator's subclass adds a cluster and a compute model.

    Attributes:
        task: The model and its data. None in a simulation that only measures time.
        workers: Number of training ranks, not counting servers.
        batch: Global batch size.
    """

    task: Task | None = field(hash=False)  # user-defined tasks may be unhashable
    strategy: Strategy
    workers: int
    batch: int
    engine: EngineName

    def __post_init__(self) -> None:
        check_task_kind(self.strategy, self.task)
        if self.task is not None and self.strategy.local_epochs is not None:
            from geartrain.trainer.loop.rounds import with_period_of_epochs  # imports PyTorch

            strategy = with_period_of_epochs(self.strategy, self.task, self.workers, self.batch)
            object.__setattr__(self, "strategy", strategy)

    @property
    def subject(self) -> str:
        """The name of the task, with its options."""
        return format_task(self.task)

    @property
    @abstractmethod
    def splits_by_speed(self) -> bool:
        """Whether each worker's share of the batch is proportional to its speed."""

    @abstractmethod
    def training_task(self) -> Task:
        """Return the task that the ranks run."""

    def simulates_on_gpu(self, device: str | None) -> bool:
        """Return whether this run is simulated, and the option `device` makes it compute on this machine's GPU."""
        return self.engine == "simulated" and device not in (None, "cpu")

    def check_options(self, *, device: str | None, saves_or_evaluates: bool) -> None:
        """Raise `ConfigurationError` if an option does not apply to this kind of run.

        Args:
            device: The option of that name.
            saves_or_evaluates: Whether the options ask for checkpoints, periodic evaluations or a target.
        """
        return


@dataclass(frozen=True, kw_only=True)
class RealRun(BaseRun):
    """A run on real processes: those of the launcher, or else new ones on this machine.

    Attributes:
        batch_split: "equal" or "speed".
    """

    task: Task = field(hash=False)
    engine: EngineName = "real"
    batch_split: str = "equal"

    def __post_init__(self) -> None:
        check_batch_split(self.batch_split)
        super().__post_init__()

    @property
    def splits_by_speed(self) -> bool:
        return self.batch_split == "speed"

    def training_task(self) -> Task:
        return self.task


RunT = TypeVar("RunT", bound=BaseRun)


def unchecked_copy(run: RunT, **changes: object) -> RunT:
    """Return a variant of `run` for internal use, such as its baseline. `changes` must be resolved objects.

    `dataclasses.replace` would apply the checks on what users may ask for, which a variant need not pass.
    """
    variant = copy.copy(run)
    for name, value in changes.items():
        object.__setattr__(variant, name, value)
    return variant
