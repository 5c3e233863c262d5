"""The built-in training loop as a host of a quorum."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from geartrain.common.errors import ConfigurationError, PreemptedError, RunError, TaskError
from geartrain.common.options import Option
from geartrain.training.core.local_shards import local_tensor
from geartrain.training.core.parameter_guard import ParameterGuard
from geartrain.training.core.quorum import Quorum, QuorumHost, unsupported_strategy_error
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.training_step import HookedWorker
from geartrain.training.moving_average import MovingAverage
from geartrain.training.task.batch import Batch
from geartrain.training.task.definition import Task, data_sources, plateau_mode

_AVERAGE_PREFIX = "moving average of "


@dataclass(frozen=True, kw_only=True)
class QuorumConfig:
    """The arguments of `Context.join_quorum`."""

    lighthouse: str
    timeout: float
    seed: int


def check_can_join_quorum(strategy: Strategy, task: Task, num_workers: int) -> None:
    """Raise `ConfigurationError` if the training needs something of all hosts that only one host can give."""
    if not strategy.supports_elastic or strategy.roles(num_workers).services:
        raise unsupported_strategy_error(strategy)
    lighthouse = Option("lighthouse")
    if task.sync_batch_norm:
        raise ConfigurationError("sync_batch_norm needs all hosts in every layer; leave out it or {}", lighthouse)
    if plateau_mode(task) is not None:
        raise ConfigurationError(
            "with {}, each host evaluates by itself, so ReduceLROnPlateau could give them different learning rates\n"
            "  use a schedule that follows the steps",
            lighthouse,
        )
    source = data_sources(task).get("train_data")
    if source is not None and source.has_clients:
        raise ConfigurationError(
            "clients are divided among a fixed number of workers, which a job with {} does not have\n"
            "  give each host its own train_data, without clients or a partition",
            lighthouse,
        )


def describe_rounds(rounds_by_num_hosts: Mapping[int, int]) -> str:
    """Return how many hosts have trained together, as in "this host took part in 14 exchange(s) among 2 hosts"."""
    parts = []
    for num_hosts, num_rounds in sorted(rounds_by_num_hosts.items(), reverse=True):
        company = "alone" if num_hosts == 1 else f"among {num_hosts} hosts"
        parts.append(f"{num_rounds} exchange(s) {company}")
    return f"this host took part in {', '.join(parts) or 'no exchange'}"


class TaskHost(QuorumHost):
    """Adds the schedule, the moving average and what `after_step` has set to the state of a `QuorumHost`."""

    def __init__(
        self,
        quorum: Quorum,
        worker: HookedWorker,
        guard: ParameterGuard,
        average: MovingAverage,
        job: dict[str, str],
        batch: int,
        first_batch: Batch,
    ) -> None:
        super().__init__(worker.model, worker.optimizer_step.optimizer, job, batch)
        self._worker = worker
        self._guard = guard
        self._average = average
        self.quorum = quorum
        self.note_first_batch(first_batch.data)

    def begin(self, first_step: int) -> None:
        """Call once the checkpoint, if any, is loaded."""
        self.step = first_step
        self.quorum.begin(self)

    def end_step(self) -> int:
        """Count the step that has just ended, and return its index in the job."""
        self.step += 1
        return self.step - 1

    def finish(self, finish_strategy: Callable[[], None]) -> None:
        """End the job, and load its final model. Raises `RunError` if this host has left it before."""
        self.quorum.begin_finishing()
        finish_strategy()
        self.quorum.end()
        if self.quorum.final_step is None:
            self.raise_if_lost(is_saved=False)
            raise PreemptedError(
                "the job was pre-empted after its last step\n  finish it with {}", Option("resume", True)
            )

    def raise_if_lost(self, *, is_saved: bool) -> None:
        """Raise `RunError` if this host has left the job without being told to."""
        if self.quorum.failure is None:
            return
        if not is_saved:
            raise RunError(f"this host has lost the job after step {self.step}: {self.quorum.failure}", step=self.step)
        raise RunError(
            "this host has lost the job, and saved a checkpoint after step {}: {}\n  continue with {}",
            self.step,
            self.quorum.failure,
            Option("resume", True),
            step=self.step,
        )

    def tensors(self) -> dict[str, Tensor]:
        state = self._worker.model_state_dict()
        for name, average in self._worker.averaged_weights.items():
            state[_AVERAGE_PREFIX + name] = average
        return {name: local_tensor(value) for name, value in state.items() if isinstance(value, Tensor)}

    def load_tensors(self, values: Mapping[str, Tensor]) -> None:
        if not self._worker.averaged_weights:  # this host is in its first step, so they have yet to be created
            current = self._worker.model_state_dict()
            averages = {}
            for key, value in values.items():
                if key.startswith(_AVERAGE_PREFIX):
                    name = key.removeprefix(_AVERAGE_PREFIX)
                    averages[name] = torch.empty_like(current[name], dtype=value.dtype)
            self._average.load(averages)
        super().load_tensors(values)

    def state_dict(self) -> dict[str, Any]:
        schedule = self._worker.optimizer_step.schedule_state_dict()
        return {**super().state_dict(), "schedule": schedule, "guard": self._guard.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._worker.optimizer_step.load_schedule_state_dict(state["schedule"])
        self._guard.load_state_dict(state["guard"])

    def report_same_data(self, other: str) -> None:
        raise TaskError(
            f"this host has begun with the same batch as the one at {other}, so it would only repeat its work\n"
            "  shuffle train_data or give each host its own, and do not resume from a copy of another host's folder"
        )
